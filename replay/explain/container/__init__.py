"""Explains a container: its state, how its runs ended, and what changed shortly before."""
