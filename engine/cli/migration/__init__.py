"""`ishmaeld import-docker`. See docs/operating.md."""
