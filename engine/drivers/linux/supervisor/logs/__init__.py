"""Writes logs, in the copier. writers.py has the interface and the table of drivers."""
