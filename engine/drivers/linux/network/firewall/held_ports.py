"""The nftables rules that hold published ports, as text: tables `ip ishmael_holds` and `ip6 ishmael_holds`.

They drop the resets that refuse a connection to a held port, so that the client repeats its SYN. Such a reset has the
sequence number 0, unlike those of open connections (RFC 9293, section 3.10.7.1). Connection tracking has seen it by
then and has deleted the flow, so the next SYN finds the container that has the port at that time.

They also drop "host unreachable", which the host sends three seconds after a SYN for a container that has just ended.

The tables are separate from the engine's others, so that a host that never holds a port has no hooks for them.
"""

import math
from collections.abc import Sequence

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.linux.network.firewall.published_ports import ANY

TABLE = "ishmael_holds"

# Both hooks come just after NAT has given a container's reset the host's address and port. `input` sees those for
# clients on the host.
_RULES = """
add table {family} {table}
add set {family} {table} held_any {{ type inet_service; flags timeout; }}
add set {family} {table} held_at {{ type {address} . inet_service; flags timeout; }}
add chain {family} {table} refusals
add chain {family} {table} unreachable
add chain {family} {table} input {{ type filter hook input priority 101; }}
add chain {family} {table} postrouting {{ type filter hook postrouting priority 101; }}
flush chain {family} {table} refusals
flush chain {family} {table} unreachable
flush chain {family} {table} input
flush chain {family} {table} postrouting
add rule {family} {table} refusals tcp sport @held_any fib saddr type local drop
add rule {family} {table} refusals {family} saddr . tcp sport @held_at drop
add rule {family} {table} unreachable ct protocol tcp ct original proto-dst @held_any drop
add rule {family} {table} unreachable ct protocol tcp ct original {family} daddr . ct original proto-dst @held_at drop
add rule {family} {table} input tcp flags & rst == rst tcp sequence 0 jump refusals
add rule {family} {table} postrouting tcp flags & rst == rst tcp sequence 0 jump refusals
add rule {family} {table} postrouting {host_unreachable} ct status dnat jump unreachable
"""
_BY_FAMILY = {
    "ip": {"address": "ipv4_addr", "host_unreachable": "icmp type destination-unreachable icmp code 1"},
    "ip6": {"address": "ipv6_addr", "host_unreachable": "icmpv6 type destination-unreachable icmpv6 code 3"},
}


def held(ports: Sequence[PublishedPort], duration_s: float, families: Sequence[str]) -> str:
    """Return the transaction that holds those of the ports whose family is in `families` (`ip`, `ip6`)."""
    timeout = f"timeout {max(1, math.ceil(duration_s * 1000))}ms"
    text = ""
    for family in families:
        keys: dict[str, set[str]] = {}
        for port in ports:
            if (":" in port.host_ip) != (family == "ip6"):
                continue
            if port.host_ip in ANY.values():
                keys.setdefault("held_any", set()).add(str(port.host_port))
            else:
                keys.setdefault("held_at", set()).add(f"{port.host_ip.partition('%')[0]} . {port.host_port}")
        if keys:
            text += _RULES.format(family=family, table=TABLE, **_BY_FAMILY[family])
        for name, elements in keys.items():
            where = f"element {family} {TABLE} {name}"
            added = f"add {where} {{ {', '.join(f'{key} {timeout}' for key in elements)} }}\n"
            # An existing element would keep its timeout, and deleting a missing one is an error.
            text += f"{added}delete {where} {{ {', '.join(elements)} }}\n{added}"
    return text
