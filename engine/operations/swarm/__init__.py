"""What clients do with a swarm and its objects."""
