"""The routes of a swarm and its objects."""
