"""The copier's process: it copies the output of containers to logs and attached clients."""
