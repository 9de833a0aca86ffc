"""Log drivers, on the engine's side: plans for the writers in supervisor/logs, and readers of their files."""
