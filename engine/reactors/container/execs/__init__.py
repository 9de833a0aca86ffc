"""Runs execs, and keeps repeated ones out of the event log."""
