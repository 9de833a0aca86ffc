"""Backups of Compose projects: the snapshot of their data, and the record of each run."""
