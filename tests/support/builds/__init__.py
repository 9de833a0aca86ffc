"""Builds, their inputs and their outputs."""
