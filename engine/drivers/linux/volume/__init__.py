"""Volumes (local, of plugins, and CSI), the sources of bind mounts, and the in-memory files of swarm tasks."""
