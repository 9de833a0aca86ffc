"""The archive: older events in compressed segment files, and the code that reads, writes and thins them."""
