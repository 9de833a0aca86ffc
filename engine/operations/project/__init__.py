"""Surveys the paths of Compose projects, and takes snapshots of whole projects."""
