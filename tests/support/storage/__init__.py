"""Files, layers and logs on disk."""
