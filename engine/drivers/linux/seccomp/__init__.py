"""Seccomp filters, for containers and for the engine's own workers."""
