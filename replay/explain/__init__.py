"""Writes the sentences of `replay why`."""
