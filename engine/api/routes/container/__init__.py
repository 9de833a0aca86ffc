"""The routes of containers and execs."""
