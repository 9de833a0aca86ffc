"""`docker backup` with real engines and a real restic."""
