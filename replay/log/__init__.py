"""Finds and reads event log files, and rebuilds the state of objects from them, without an engine."""
