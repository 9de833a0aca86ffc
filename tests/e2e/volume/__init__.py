"""Volumes and mounts on a real engine."""
