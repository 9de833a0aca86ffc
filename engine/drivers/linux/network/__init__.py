"""Networks, endpoints, published ports and DNS names in the Linux kernel. See docs/internals/design/network.md.

A published port is joined in sandbox/sandboxes.py, reserved in proxy/hostports.py, and becomes a DNAT rule in
firewall/published_ports.py.
"""
