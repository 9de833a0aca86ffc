"""Builds on a real engine."""
