"""Turns the result of a build into images, archives or files."""
