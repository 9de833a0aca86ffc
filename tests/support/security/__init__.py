"""Confined containers and workers, and attacks on them."""
