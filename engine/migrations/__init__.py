"""Brings the log and the data root of an earlier release to the formats of this one. steps.py has the list."""
