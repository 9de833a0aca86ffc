"""Attacks on a real engine, and its confinement."""
