"""Algorithms on file trees. They run in workers, and use only the standard library."""
