"""The aggregates of networks: a network, the host's ports, and what plugins have granted."""
