"""The sockets that reserve published ports, and the userland proxy. The DNAT rules are in ../firewall."""
