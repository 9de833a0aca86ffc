"""The snapshots that build steps write."""
