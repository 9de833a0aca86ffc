"""Servers that the engine talks to."""
