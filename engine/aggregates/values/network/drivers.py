"""The properties of network drivers that do not concern the kernel: one record for each driver. Pure.

The table in drivers/linux/network/table.py lists the available drivers. Docker's own drivers are described here,
because rules and `replay` need their properties without a kernel. A network of any other driver stores the driver's
record in the log (NetworkSettings.driver_facts).
"""

from collections.abc import Mapping

import msgspec


class NetworkDriver(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The properties of one network driver.

    Attributes:
        scope: `local` if a network exists on one host; `swarm` or, for a plugin, `global` if it spans hosts.
        has_interfaces: Whether containers get an interface. If not, users cannot create networks with this driver.
        own_mac: Whether an endpoint has its own MAC address.
        publishes_ports: Whether the engine publishes a container's ports through the driver's networks. It is false for
            overlay networks, whose containers use `GATEWAY_NETWORK` for that.
        parent: The prefix of a parent interface that a network creates itself; "" if its networks have no parent.
        no_gateway: The IP versions (4, 6) for which a plugin has asked the engine not to reserve a gateway address.
    """

    name: str
    scope: str = "local"
    has_interfaces: bool = True
    own_mac: bool = True
    publishes_ports: bool = False
    parent: str = ""
    is_plugin: bool = False
    no_gateway: tuple[int, ...] = ()

    @property
    def spans_nodes(self) -> bool:
        """Whether this driver's networks span the nodes of a swarm, whose leader then allocates their addresses."""
        return self.scope == ("global" if self.is_plugin else "swarm")

    def has_gateway(self, *, six: bool) -> bool:
        return (6 if six else 4) not in self.no_gateway


DEFAULT_IPAM, NULL_IPAM = "default", "null"
"""The built-in sources of addresses. The second gives none, for network plugins that have their own."""

BRIDGE = NetworkDriver(name="bridge", publishes_ports=True)
HOST = NetworkDriver(name="host", has_interfaces=False, own_mac=False)
NULL = NetworkDriver(name="null", has_interfaces=False, own_mac=False)
MACVLAN = NetworkDriver(name="macvlan", parent="dm-")
OVERLAY = NetworkDriver(name="overlay", scope="swarm")
IPVLAN = NetworkDriver(name="ipvlan", own_mac=False, parent="di-")

DOCKERS: Mapping[str, NetworkDriver] = {
    driver.name: driver for driver in (BRIDGE, HOST, NULL, MACVLAN, IPVLAN, OVERLAY)
}
BRIDGED = frozenset({BRIDGE.name, OVERLAY.name})
"""The drivers whose containers are ports of a bridge on the host."""

GATEWAY_NETWORK = "docker_gwbridge"
"""The bridge through which containers of overlay networks reach the outside, and the routing mesh reaches them."""
OVERLAY_BRIDGE = "ob-"
"""The name of an overlay network's bridge is this prefix and the network's short id."""
MTU_OPTION = "com.docker.network.driver.mtu"
VXLAN_BYTES, _WIREGUARD_BYTES, _IPV6_EXTRA_BYTES = 50, 60, 20


class Available(msgspec.Struct, frozen=True, kw_only=True):
    """The network drivers and IPAM drivers that are available for creating a network, by name."""

    drivers: Mapping[str, NetworkDriver]
    ipams: frozenset[str] = frozenset({DEFAULT_IPAM, NULL_IPAM})


BUILT_IN = Available(drivers=DOCKERS)


def is_encrypted(options: Mapping[str, str]) -> bool:
    """Whether a network's options ask for encryption.

    The value of the option does not matter, as in moby.
    """
    return "encrypted" in options


def overlay_mtu(options: Mapping[str, str]) -> int:
    """Return the MTU for the containers on an overlay network.

    As in moby, the network's MTU option (1500 by default) is the MTU between the nodes. The overhead of VXLAN is
    subtracted from it, and for an encrypted network also that of WireGuard.
    """
    return int(options.get(MTU_OPTION, 1500)) - VXLAN_BYTES - (_WIREGUARD_BYTES if is_encrypted(options) else 0)


def underlay_mtu(mtu: int, encrypted: bool, *, ipv6: bool) -> int:
    """Return the MTU that the path between two nodes needs to carry an overlay network's packets of `mtu` bytes."""
    return mtu + VXLAN_BYTES + (_WIREGUARD_BYTES if encrypted else 0) + (_IPV6_EXTRA_BYTES if ipv6 else 0)


def over_ipv6(options: Mapping[str, str]) -> dict[str, str]:
    """Return an overlay network's options, adjusted for nodes that communicate over IPv6.

    The MTU option is lowered by 20 bytes, because an IPv6 header is that much longer than an IPv4 header.
    """
    return {**options, MTU_OPTION: str(int(options.get(MTU_OPTION, 1500)) - _IPV6_EXTRA_BYTES)}
