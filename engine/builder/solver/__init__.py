"""Executes the vertices of a graph, and the frontends that produce graphs."""
