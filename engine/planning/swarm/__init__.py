"""Plans for a swarm: requests and their checks, the leader's planners, and what each node is assigned."""
