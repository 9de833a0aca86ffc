"""`ishmaeld import-docker`. See docs/getting-started/move-from-docker.md."""
