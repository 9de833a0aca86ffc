"""Upgrades of the engine under running containers, and the way back."""
