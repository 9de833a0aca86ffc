"""The list of what is wrong with the engine and its host (docs/reference/monitoring.md)."""
