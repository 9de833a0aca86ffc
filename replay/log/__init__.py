"""Finds, reads and folds log files, without an engine."""
