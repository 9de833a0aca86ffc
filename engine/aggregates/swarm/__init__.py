"""The aggregates of a swarm. All but `membership` are stored in the replicated log."""
