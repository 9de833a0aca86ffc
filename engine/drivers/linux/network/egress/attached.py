"""The networks to which the host is attached. `egress=public` excludes them, even if their addresses are global."""

import socket
from collections.abc import Iterator
from ipaddress import ip_network

import trio
from pyroute2.netlink import rtnl

from engine.aggregates.values.network.public_addresses import Subnet
from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.route_table import RouteTable

_IPV6_LINK_BITS = 64
"""DHCPv6 gives an address as a /128, but the rest of its /64 is on the same link."""
_ROUTE_BITS_MIN = 8
"""A wider route, such as a VPN's 0.0.0.0/1 or 2000::/3, is the way to the internet."""


def subnets(route: socket.socket) -> Iterator[Subnet]:
    """Yield the subnets of the host's addresses, and those that it reaches without a gateway. Raises OSError."""
    for addresses in links.all_addresses(route).values():
        for address, bits in addresses:
            yield ip_network((address, min(bits, _IPV6_LINK_BITS)), strict=False)
    for host_route in RouteTable.read(bytes_max=None).routes():
        subnet = ip_network(host_route.destination)
        if not host_route.has_gateway and subnet.prefixlen >= _ROUTE_BITS_MIN:
            yield subnet


def subscribe() -> socket.socket:
    """Return a socket for `wait_for_change`, in the calling thread's namespace."""
    groups = rtnl.RTMGRP_IPV4_IFADDR | rtnl.RTMGRP_IPV6_IFADDR | rtnl.RTMGRP_IPV4_ROUTE | rtnl.RTMGRP_IPV6_ROUTE
    return transport.subscribe(transport.ROUTE, groups)


async def wait_for_change(notifications: socket.socket) -> None:
    """Return when an address or a route has changed since the last call."""
    await trio.lowlevel.wait_readable(notifications)
    transport.discard_notifications(notifications)
