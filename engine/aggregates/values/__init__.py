"""Immutable values that aggregates, drivers and the API share. They know no commands and no events."""
