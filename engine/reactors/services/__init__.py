"""Runs services: the leader's loop, a manager's side of assignments, and a node's. See docs/design/services.md."""
