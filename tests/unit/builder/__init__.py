"""The builder with simulated drivers."""
