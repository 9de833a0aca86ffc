"""Fault isolation and tasks."""
