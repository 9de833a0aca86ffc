"""The pure rules of the inventory of a project."""
