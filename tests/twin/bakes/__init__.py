"""Generated bakes beside dockerd."""
