"""Images and registries on a real engine."""
