"""What the relays for TCP and UDP have in common."""

import socket
from typing import NamedTuple

from engine.aggregates.values.network.endpoints import PublishedPort

_IPV6_SUBNET_BYTES = 8


class Route(NamedTuple):
    """A relayed port.

    Attributes:
        bound: The socket on the host.
        target: The address and port to which its clients are relayed.
    """

    bound: socket.socket
    port: PublishedPort
    target: tuple[str, int]


def client_of(host: str) -> str | bytes:
    """Return what identifies a client: its IPv4 address or its IPv6 subnet, in which it can choose any address."""
    if ":" not in host:
        return host
    return socket.inet_pton(socket.AF_INET6, host.partition("%")[0])[:_IPV6_SUBNET_BYTES]
