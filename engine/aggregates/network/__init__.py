"""The aggregates of networking: networks, published host ports, and the resources that plugins have allocated."""
