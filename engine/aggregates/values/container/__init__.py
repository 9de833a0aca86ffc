"""Values that describe a container."""
