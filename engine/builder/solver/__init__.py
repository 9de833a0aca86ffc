"""Executes the steps of a graph."""
