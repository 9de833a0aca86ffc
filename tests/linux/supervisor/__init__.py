"""The supervisor and the copier."""
