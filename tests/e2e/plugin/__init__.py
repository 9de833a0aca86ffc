"""Plugins on a real engine."""
