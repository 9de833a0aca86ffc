"""Writes the sentences of `replay why`: one package or module for each kind of object."""
