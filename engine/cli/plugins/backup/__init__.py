"""`docker backup`: saves a Compose project with restic, and restores it (docs/guides/project-backups.md)."""
