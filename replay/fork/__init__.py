"""`replay fork`: an alternative history, decided by the engine's own rules with a model of the host."""
