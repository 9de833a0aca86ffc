"""Compares the event log with the machine's real state when the engine starts, and repairs the differences."""
