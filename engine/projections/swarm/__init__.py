"""The read models of a swarm's replicated log."""
