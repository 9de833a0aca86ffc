"""Fetches the sources of a graph: images, contexts, URLs and git repositories."""
