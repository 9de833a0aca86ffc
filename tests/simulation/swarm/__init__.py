"""Several whole engines as one swarm, in one process and under one seed."""
