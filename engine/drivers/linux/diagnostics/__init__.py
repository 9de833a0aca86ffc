"""Checks and reports that span several drivers: requirements, facts for `docker info`, stray mounts."""
