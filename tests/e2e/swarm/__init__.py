"""Swarms of real engines."""
