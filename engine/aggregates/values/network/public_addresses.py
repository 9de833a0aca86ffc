"""Which addresses belong to the internet, for `egress=public`. Pure.

The firewall and the builder judge by the same table. Python's `is_global` is not used, because it differs between
releases. Source: IANA's registries of special-purpose addresses for IPv4 and IPv6.
"""

from collections.abc import Iterable
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import NamedTuple

Subnet = IPv4Network | IPv6Network

_NAT64 = IPv6Network("64:ff9b::/96")
"""Its last 32 bits are the IPv4 address to which a gateway translates it (RFC 6052)."""
_SPECIAL_PURPOSE = (
    "0.0.0.0/8",
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "169.254.0.0/16",
    "172.16.0.0/12",
    "192.0.0.0/24",  # IANA calls its anycast addresses global, but they lead to the nearest router or relay.
    "192.0.2.0/24",
    "192.88.99.0/24",
    "192.168.0.0/16",
    "198.18.0.0/15",
    "198.51.100.0/24",
    "203.0.113.0/24",
    "224.0.0.0/3",  # multicast, and reserved
    "2001::/23",  # likewise with anycast addresses, and with Teredo
    "2001:db8::/32",
    "2002::/16",  # 6to4
    "3fff::/20",
)
_UNICAST = ("0.0.0.0/0", "2000::/3")


class Verdict(NamedTuple):
    """States whether the addresses of one subnet belong to the public internet."""

    subnet: Subnet
    is_public: bool


def verdicts(excluded: Iterable[Subnet]) -> list[Verdict]:
    """Return a table of subnets that tells which IP addresses belong to the public internet.

    The first row whose subnet contains an address decides. An address that is in no row is not public.

    Args:
        excluded: Subnets that are not public for this host, such as those of its LAN.
    """
    special = [Verdict(ip_network(subnet), False) for subnet in _SPECIAL_PURPOSE]
    unicast = [Verdict(ip_network(subnet), True) for subnet in _UNICAST]
    registry = special + unicast
    # Most are private anyway. Leaving them out keeps the table the same when a bridge comes or goes.
    own = {subnet for subnet in excluded if is_public(subnet[0], registry) or is_public(subnet[-1], registry)}
    table = [Verdict(subnet, False) for subnet in sorted(own, key=str)] + registry
    return table + [Verdict(_translated(row.subnet), row.is_public) for row in table if row.subnet.version == 4]


def is_public(address: IPv4Address | IPv6Address, table: Iterable[Verdict]) -> bool:
    """Return whether an IP address belongs to the public internet.

    `table` comes from `verdicts`. Its first row that contains the address decides. Without such a row, the address is
    not public.
    """
    return next((row.is_public for row in table if address in row.subnet), False)


def _translated(subnet: Subnet) -> IPv6Network:
    return IPv6Network((_NAT64[int(subnet.network_address)], _NAT64.prefixlen + subnet.prefixlen))
