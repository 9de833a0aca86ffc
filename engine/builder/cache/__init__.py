"""The build cache: pruning, import and export."""
