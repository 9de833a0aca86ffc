"""The commands of `replay`."""
