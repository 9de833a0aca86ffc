"""How packets of a swarm's containers travel from one node: what the driver `Overlays` sets up in the kernel."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.endpoints import Endpoint

ADDRESSES_MAX = 16
"""How many of its host's other addresses a node reports for each family."""
PATH_FAULTS_MAX = 8
"""How many broken paths a node keeps probing, and reports."""
ROLL_MAX = 256
"""How many addresses fit into the answer to a roll call."""
VirtualIPs = Mapping[str, tuple[str, ...]]
"""A virtual address, and the addresses of the same family that get its connections in turn."""


class DataPeer(msgspec.Struct, frozen=True, array_like=True):
    """A node in the data path.

    Attributes:
        number: 1 to 65534, unique in the swarm.
        address: The node's IP address, of the same family for all nodes.
        key: The node's public key for WireGuard, or b"".
    """

    number: int
    address: str
    key: bytes = b""


class PathFault(msgspec.Struct, frozen=True, array_like=True):
    """A path to another node on which probes get no reply.

    Attributes:
        peer: The other node's number.
        port: The UDP port of VXLAN or WireGuard.
        mtu: If only large packets are lost, the MTU that is needed between the nodes; otherwise 0.
    """

    peer: int
    port: int
    mtu: int = 0


class Tunnel(msgspec.Struct, frozen=True, kw_only=True):
    """Joins the bridge of an overlay network to those of other nodes.

    Attributes:
        mtu: The MTU of the containers' interfaces.
        remotes: For each address of a container elsewhere, its MAC address and its node. Only those nodes may send
            into the tunnel.
    """

    network_id: NetworkID
    vni: int
    mtu: int
    is_encrypted: bool = False
    remotes: Mapping[str, tuple[str, DataPeer]] = {}

    @property
    def senders(self) -> frozenset[DataPeer]:
        """The other nodes that have a container on the network."""
        return frozenset(peer for _, peer in self.remotes.values())


class MeshPort(msgspec.Struct, frozen=True, kw_only=True):
    """A port that is published in the routing mesh, so that every node accepts connections on it.

    Attributes:
        local: The endpoints of this node's tasks on the gateway bridge, each with its target port.
        remote: The number of tasks behind this port on each other node, by `DataPeer.number`.
    """

    protocol: str
    port: int
    local: tuple[tuple[Endpoint, int], ...] = ()
    remote: Mapping[int, int] = {}

    @property
    def place(self) -> str:
        return f"{self.port}/{self.protocol}"


class Mesh(msgspec.Struct, frozen=True, kw_only=True):
    """The routing mesh.

    Attributes:
        bridge: The name of the gateway bridge.
        subnet: The subnet of the gateway bridge, in CIDR notation.
        hidden: Client subnets and addresses whose source address is replaced by this node's (SNAT), because on the
            task's node the same address could belong to a different host.
        ipv6_ports: Like `ports`, but each with only the tasks that accept IPv6; None if no node has IPv6.
        bridge_has_ipv6: Whether the user has given the gateway bridge an IPv6 subnet.
    """

    vni: int
    mtu: int
    bridge: str
    subnet: str
    ports: tuple[MeshPort, ...]
    hidden: tuple[str, ...] = ()
    is_encrypted: bool = False
    ipv6_ports: tuple[MeshPort, ...] | None = None
    bridge_has_ipv6: bool = False


class DataPath(msgspec.Struct, frozen=True, kw_only=True):
    """All tunnels of one node, and its routing mesh. The default has none.

    Attributes:
        peers: The other nodes.
        port: The UDP port of VXLAN. WireGuard has the next one.
    """

    own: DataPeer = DataPeer(0, "")
    peers: tuple[DataPeer, ...] = ()
    port: int = 0
    tunnels: tuple[Tunnel, ...] = ()
    mesh: Mesh | None = None

    @property
    def links(self) -> tuple[Tunnel | Mesh, ...]:
        """Everything that has a VXLAN id (VNI): the tunnels, and the routing mesh if there is one."""
        return (*self.tunnels, self.mesh) if self.mesh else self.tunnels
