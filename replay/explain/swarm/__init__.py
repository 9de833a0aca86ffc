"""Explains a swarm: its leader, nodes, services and tasks."""
