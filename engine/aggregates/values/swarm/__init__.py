"""Values that describe a swarm, its services and its data path."""
