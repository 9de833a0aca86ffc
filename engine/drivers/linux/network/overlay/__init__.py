"""The data path of a swarm: VXLAN tunnels, the routing mesh and virtual addresses."""
