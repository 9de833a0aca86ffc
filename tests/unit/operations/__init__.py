"""Use cases with simulated drivers."""
