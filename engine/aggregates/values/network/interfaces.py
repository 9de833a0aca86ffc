"""The host's network interfaces and routes, with the facts that are needed to choose addresses and subnets."""

import msgspec


class HostInterface(msgspec.Struct, frozen=True, kw_only=True):
    """A network interface of the host.

    Attributes:
        kind: `bridge`, `veth` and so on; "" for hardware and loopback.
        engine_made: It belongs to a container network.
        addresses: The interface's IP addresses, without prefix lengths.
    """

    name: str
    kind: str = ""
    engine_made: bool = False
    addresses: tuple[str, ...] = ()


class HostRoute(msgspec.Struct, frozen=True, kw_only=True):
    """A route of the host. The destination is in CIDR notation."""

    destination: str
    interface: str
    has_gateway: bool = False

    @property
    def is_reserved(self) -> bool:
        """Whether automatically chosen subnets must avoid this route's destination, because the host is directly on it.

        Routes through a gateway do not count, because they say little about which addresses are in use: a VPN may route
        all of them. IPv6 routes and 0.0.0.0/N do not count either. Source: moby libnetwork/netutils
        (`InferReservedNetworks`).
        """
        return not (self.has_gateway or ":" in self.destination or self.destination.startswith("0.0.0.0/"))
