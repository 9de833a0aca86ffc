"""Requests and plans for networks."""
