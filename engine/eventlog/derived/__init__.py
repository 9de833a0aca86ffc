"""State that is derived from the log, and its snapshots on disk. All of it can be rebuilt."""
