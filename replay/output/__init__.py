"""Formats events, objects and times for people and as JSON."""
