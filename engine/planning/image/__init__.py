"""Requests and plans for images."""
