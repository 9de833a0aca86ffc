"""`docker backup`: saves a Compose project with restic, and restores it (docs/reference/backups.md)."""
