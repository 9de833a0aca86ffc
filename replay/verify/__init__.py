"""Verifies a log, its archive and what is derived from them, and makes verified backups."""
