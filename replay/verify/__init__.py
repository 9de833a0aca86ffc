"""Verifies an event log, its archive and the caches that are computed from them, and makes verified backups."""
