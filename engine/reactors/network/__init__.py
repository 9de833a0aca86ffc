"""Creates and removes networks according to the log, including the default ones."""
