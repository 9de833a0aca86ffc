"""Describes how one swarm node exchanges container traffic with the others: its tunnels and its routing mesh.

The driver `Overlays` sets up the kernel according to these values.
"""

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
    """A swarm node as one end of the tunnels that carry container traffic between nodes.

    Attributes:
        number: Identifies the node within the swarm; from 1 to 65534.
        address: The node's IP address. Either all nodes use IPv4, or all use IPv6.
        key: The node's public key for WireGuard, or b"".
    """

    number: int
    address: str
    key: bytes = b""


class PathFault(msgspec.Struct, frozen=True, array_like=True):
    """Reports that test packets which this node sends through a tunnel to another swarm node get no reply.

    Attributes:
        peer: The other node's number.
        port: The UDP port of VXLAN or WireGuard.
        mtu: If only large packets are lost, the MTU that is needed between the nodes; otherwise 0.
    """

    peer: int
    port: int
    mtu: int = 0


class Tunnel(msgspec.Struct, frozen=True, kw_only=True):
    """A VXLAN tunnel, which connects this node's bridge of an overlay network to the bridges on other nodes.

    Attributes:
        mtu: The MTU of the containers' interfaces.
        remotes: Maps the IP address of each container on another node to its MAC address and its node. Only those nodes
            may send into the tunnel.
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
        local: The tasks on this node that serve the port. Each is given as its endpoint on `docker_gwbridge`, and the
            port inside its container.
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
    """One node's part of the swarm's routing mesh, which forwards connections on published ports to tasks on any node.

    Attributes:
        bridge: The name of the gateway bridge, through which the mesh reaches the tasks on this node.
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
    """Everything that one swarm node needs to exchange container traffic with the others.

    That is a tunnel for each of its overlay networks that uses no plugin, and the routing mesh. The default value has
    neither.

    Attributes:
        peers: The other nodes, except those that have a loopback address or the same address as this one.
        port: The UDP port of VXLAN. WireGuard uses `port` + 1.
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
