"""The build cache: the keys and the lookup of steps, cache mounts, pruning, import and export."""
