"""Plans for containers."""
