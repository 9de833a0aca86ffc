"""Webhooks: they send the engine's events to programs, or texts to people (docs/guides/monitor.md)."""
