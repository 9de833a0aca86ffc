"""Computes a node's part of the swarm's networking from what the managers have assigned to it.

That covers DNS names, the virtual addresses of services, tunnels to other nodes, and the routing mesh.
"""

import enum
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.swarm.network import ContainerAttachment, SwarmNetworkState
from engine.aggregates.swarm.task import TaskState, container_of
from engine.aggregates.values.ids import short
from engine.aggregates.values.network.bridge_options import BRIDGE_NAME
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK, is_encrypted, overlay_mtu
from engine.aggregates.values.network.endpoints import Endpoint
from engine.aggregates.values.network.subnet import mac_address
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.data_path import DataPath, DataPeer, Mesh, MeshPort, Tunnel
from engine.aggregates.values.swarm.service import PortConfig
from engine.planning.swarm.assignment.items import (
    Assigned,
    Backend,
    BackendsItem,
    NetworkItem,
    PeersItem,
    PortsItem,
    TaskItem,
)
from engine.projections.networks import Networks

Roll = Mapping[NodeID, Collection[str]]
"""The answers to a roll call, by node.

Each has the IPv4 addresses of the node's running containers on a network, or the mesh's ports that the node serves.
"""


class NamePriority(enum.IntEnum):
    """The precedence among objects with the same DNS name, across all networks of a client. The highest wins.

    Names of services and tasks come from the managers, so they win. Names of containers rank lowest, because any node
    can choose those of its standalone containers. A node can also influence a task's hostname, which may contain the
    node's hostname.
    """

    CONTAINER = 0
    TASK = 1
    SERVICE = 2


class OverlayName(NamedTuple):
    """A DNS name on an overlay network, with its addresses. A name without addresses is only reserved."""

    name: str
    addresses: tuple[str, ...]
    priority: NamePriority


class OverlayPlan:
    """The DNS names and virtual addresses of one overlay network on a node.

    If several entries of `names` have the same address, a reverse lookup returns the first.
    """

    def __init__(self, network: SwarmNetworkState, services: Iterable[BackendsItem], roll: Roll) -> None:
        self.network = network
        self.vips: dict[str, tuple[str, ...]] = {}
        self._members: list[Backend | ContainerAttachment] = [
            attachment for attachment in network.attachments.values() if attachment.addresses
        ]
        service_names: list[OverlayName] = []
        idle_names: list[OverlayName] = []
        for service in services:
            self._members += service.backends
            serving = [
                backend.addresses
                for backend in service.backends
                if backend.serves and backend.addresses[0] in roll.get(backend.node_id, backend.addresses)
            ]
            for family, vip in enumerate(service.vips):
                self.vips[vip] = tuple(addresses[family] for addresses in serving)
            names = service_names if serving else idle_names
            for name in service.names:
                names.extend(_service_names(name, [service.vips] if service.vips else serving))
                names.extend(_service_names(f"tasks.{name}", serving))
        served = {entry.name.lower() for entry in service_names}
        service_names += [entry for entry in idle_names if entry.name.lower() not in served]
        reserved = {entry.name.lower() for entry in service_names}
        member_names = [
            OverlayName(
                name,
                member.addresses,
                NamePriority.CONTAINER if isinstance(member, ContainerAttachment) else NamePriority.TASK,
            )
            for member in self._members
            for name in member.names
            if name.lower() not in reserved
        ]
        self.names = [*member_names, *service_names]

    def tunnel(self, others: Mapping[NodeID, DataPeer]) -> Tunnel:
        remotes = {
            address: (_mac_of(member), others[member.node_id])
            for member in self._members
            if member.node_id in others
            for address in member.addresses
        }
        network = self.network
        return Tunnel(
            network_id=network.id,
            vni=network.vni,
            mtu=overlay_mtu(network.settings.options),
            is_encrypted=is_encrypted(network.settings.options),
            remotes=remotes,
        )


def _service_names(name: str, targets: Sequence[tuple[str, ...]]) -> list[OverlayName]:
    return [OverlayName(name, addresses, NamePriority.SERVICE) for addresses in targets or [()]]


def _mac_of(member: Backend | ContainerAttachment) -> str:
    return (member.mac_address if isinstance(member, ContainerAttachment) else "") or mac_address(
        member.addresses[0], b""
    )


def plan_overlays(assigned: Assigned, local: Networks, rolls: Mapping[str, Roll]) -> list[OverlayPlan]:
    """Return the DNS names and virtual addresses of each assigned overlay network that already exists on this node.

    `rolls` has, for each network id, the addresses of the running containers as the nodes themselves have reported
    them.
    """
    services: dict[str, list[BackendsItem]] = {}
    for item in assigned.all(BackendsItem).values():
        services.setdefault(item.network_id, []).append(item)
    networks = (item.network for item in assigned.all(NetworkItem).values())
    return [
        OverlayPlan(overlay, services.get(overlay.id, ()), rolls.get(overlay.id, {}))
        for overlay in networks
        if overlay.vni and local.get(overlay.id)
    ]


def plan_data_path(
    assigned: Assigned, node_id: NodeID, overlays: Sequence[OverlayPlan], local: Networks, roll: Roll
) -> DataPath:
    swarm = assigned.swarm
    local_peer = swarm.peers.get(node_id)
    others = {
        key: peer
        for key, peer in swarm.peers.items()
        if local_peer is not None and peer.address != local_peer.address and not peer.address.startswith("127.")
    }
    mesh = _mesh(assigned, swarm, others, local, roll)
    overlays = [plan for plan in overlays if not plan.network.settings.has_plugins]
    if not overlays and mesh is None:
        return DataPath()
    tunnels = tuple(overlay.tunnel(others) for overlay in overlays)
    return DataPath(
        own=local_peer or DataPath().own, peers=tuple(others.values()), port=swarm.port, tunnels=tunnels, mesh=mesh
    )


def _mesh(
    assigned: Assigned, swarm: PeersItem, others: Mapping[NodeID, DataPeer], local: Networks, roll: Roll
) -> Mesh | None:
    published = assigned.all(PortsItem)
    gateway = local.named(GATEWAY_NETWORK)
    if not published or gateway is None or not gateway.settings.pools:
        return None
    local_tasks: dict[str, list[tuple[TaskState, Endpoint]]] = {}
    for item in assigned.all(TaskItem).values():
        task = item.task
        if task.serves and (endpoint := gateway.endpoints.get(container_of(task.id))):
            local_tasks.setdefault(task.service_id, []).append((task, endpoint))
    ports = {}
    ipv6_ports = {}
    for service_id, service in published.items():
        here = local_tasks.get(service_id, ())
        hosts = {key: others[key] for key in service.serving if key in others}
        for port in service.ports:
            alive = {key: peer for key, peer in hosts.items() if key not in roll or port.place in roll[key]}
            ports[port.place] = _mesh_port(service, port, here, alive, ipv6=False)
            if port.place in service.serving_ipv6:
                ipv6_ports[port.place] = _mesh_port(service, port, here, alive, ipv6=True)
    hidden = {subnet for service in published.values() for subnet in service.subnets}
    hidden |= {
        pool.subnet for network in local if network.settings.driver == "bridge" for pool in network.settings.pools
    }
    return Mesh(
        vni=swarm.mesh_vni,
        mtu=swarm.mesh_mtu,
        bridge=gateway.settings.options.get(BRIDGE_NAME) or f"br-{short(gateway.network_id)}",
        subnet=gateway.settings.pools[0].subnet,
        ports=tuple(ports.values()),
        hidden=(*sorted(hidden), *swarm.other_addresses),
        is_encrypted=swarm.mesh_is_encrypted,
        ipv6_ports=tuple(ipv6_ports.values()) if swarm.has_ipv6 else None,
        bridge_has_ipv6=gateway.settings.enable_ipv6,
    )


def _mesh_port(
    service: PortsItem,
    port: PortConfig,
    local_tasks: Iterable[tuple[TaskState, Endpoint]],
    others: Mapping[NodeID, DataPeer],
    *,
    ipv6: bool,
) -> MeshPort:
    serving = service.serving_ipv6[port.place] if ipv6 else service.serving_at.get(port.place, service.serving)
    return MeshPort(
        protocol=port.protocol,
        port=port.published_port,
        local=tuple(
            (endpoint, target) for task, endpoint in local_tasks if (target := service.target_of(task, port, ipv6=ipv6))
        ),
        remote={others[key].number: count for key, count in serving.items() if key in others},
    )
