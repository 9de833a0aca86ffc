"""Reads the project's own files."""
