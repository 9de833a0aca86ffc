"""`replay` on the log of a real engine."""
