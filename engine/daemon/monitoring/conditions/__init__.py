"""The list of what is wrong with the engine and its host (docs/guides/monitor.md)."""
