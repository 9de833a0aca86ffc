"""The messages of Docker's `/events`, derived from the log."""
