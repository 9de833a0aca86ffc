"""Networks, endpoints, published ports and DNS names in the Linux kernel. See docs/design/network.md."""
