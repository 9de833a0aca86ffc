"""Queries over the history of objects: timelines, differences, blame and statistics."""
