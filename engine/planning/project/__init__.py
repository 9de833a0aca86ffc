"""The paths of a Compose project: what they are, and what is saved of them. Pure."""
