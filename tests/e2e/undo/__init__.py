"""`docker undo`, protection from removal, and dry runs of prunes."""
