"""Values that describe networks, endpoints and published ports."""
