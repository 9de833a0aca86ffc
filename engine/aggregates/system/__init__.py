"""The aggregates of the engine itself and of its host."""
