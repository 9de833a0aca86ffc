"""Reads, writes and unpacks tar archives from untrusted sources."""
