"""Building blocks for trio tasks: fault isolation, retries, and waiting for changes."""
