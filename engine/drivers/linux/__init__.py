"""The drivers for a Linux host."""
