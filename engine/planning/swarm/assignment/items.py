"""What a node is assigned: items by key. A manager sends only the items that have changed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeVar

import msgspec

from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.swarm.volume import Publication
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.cluster_volume import CsiVolume
from engine.aggregates.values.swarm.data_path import DataPeer
from engine.aggregates.values.swarm.service import PortConfig, ServiceSpec, TaskID


class _Item(msgspec.Struct, frozen=True, kw_only=True, tag=True, omit_defaults=True):
    def __repr__(self) -> str:
        return f"{type(self).__name__}(***)"


class TaskItem(_Item, frozen=True, kw_only=True):
    """Key: the task's id. is_balanced: whether other nodes may still send new connections to it."""

    task: TaskState
    is_balanced: bool = False


class SpecItem(_Item, frozen=True, kw_only=True):
    """Key: `spec_key`. With its environment. credentials: for the registry, msgpack."""

    spec: ServiceSpec
    credentials: bytes = b""


class FileItem(_Item, frozen=True, kw_only=True):
    """Key: the id of a secret or config, or `provided_key`. templating: the name of its driver, or "". is_awaited: the
    secret's plugin has not answered yet. error: why it has given no value."""

    data: bytes
    templating: str = ""
    is_awaited: bool = False
    error: str = ""


class VolumeItem(_Item, frozen=True, kw_only=True):
    """Key: the id of a cluster volume. With its secrets, while it is published on the node."""

    volume: CsiVolume
    publication: Publication


class NetworkItem(_Item, frozen=True, kw_only=True):
    """Key: the network's id."""

    network: SwarmNetworkState


class Backend(msgspec.Struct, frozen=True, array_like=True):
    """A task on a network. serves: whether it gets connections to its service."""

    node_id: NodeID
    addresses: tuple[str, ...]
    names: tuple[str, ...]
    serves: bool


class BackendsItem(_Item, frozen=True, kw_only=True):
    """Key: `<network>/<service>`. A service on one network. names: its own and its aliases. vips: none for dnsrr.
    draining: the tasks that wait until all nodes have put this item into force."""

    network_id: str
    names: tuple[str, ...]
    vips: tuple[str, ...]
    backends: tuple[Backend, ...]
    draining: tuple[TaskID, ...] = ()


class PortsItem(_Item, frozen=True, kw_only=True):
    """Key: the service's id. Its ports in the routing mesh. serving: how many tasks each node has. subnets: of the
    networks of its tasks. serving_ipv6: how many of them answer IPv6, by the place of a port.

    While an update changes the ports, a task keeps those of its own revision. former_targets: by revision and place,
    where they differ; 0 if it lacks the port. serving_at: replaces `serving` at those places. draining: see
    `BackendsItem`.
    """

    ports: tuple[PortConfig, ...]
    serving: Mapping[NodeID, int]
    subnets: tuple[str, ...]
    serving_ipv6: Mapping[str, Mapping[NodeID, int]] = {}
    former_targets: Mapping[int, Mapping[str, int]] = {}
    serving_at: Mapping[str, Mapping[NodeID, int]] = {}
    draining: tuple[TaskID, ...] = ()

    def target_of(self, task: TaskState, port: PortConfig, *, ipv6: bool = False) -> int:
        """Return where a task takes the clients of a port; 0 if it does not."""
        target = self.former_targets.get(task.revision, {}).get(port.place, port.target_port)
        return 0 if ipv6 and f"{target}/{port.protocol}" not in task.seen.ipv6_ports else target


class PeersItem(_Item, frozen=True, kw_only=True):
    """Key: PEERS. port: UDP, for VXLAN. mesh_*: of the ingress network. other_addresses: of all nodes. has_ipv6:
    whether any node has an address of IPv6."""

    peers: Mapping[NodeID, DataPeer] = {}
    port: int = 0
    mesh_vni: int = 0
    mesh_mtu: int = 0
    mesh_is_encrypted: bool = False
    other_addresses: tuple[str, ...] = ()
    has_ipv6: bool = False


PEERS = "peers"
RouteItem = NetworkItem | BackendsItem | PortsItem | PeersItem
AnyItem = TaskItem | SpecItem | FileItem | VolumeItem | RouteItem
ItemT = TypeVar("ItemT", bound=AnyItem)


def spec_key(task: TaskState) -> str:
    return f"{task.service_id}@{task.revision}"


def provided_key(secret_id: str, task_id: str) -> str:
    """Return the key of the value that a secret's plugin gives to one task."""
    return f"{secret_id}.{task_id}"


class Assigned:
    """The items that a node has."""

    def __init__(self, items: Mapping[str, AnyItem]) -> None:
        self.items = items

    @property
    def cluster(self) -> PeersItem:
        return self.get(PeersItem, PEERS) or PeersItem()

    def get(self, kind: type[ItemT], key: str) -> ItemT | None:
        item = self.items.get(key)
        return item if isinstance(item, kind) else None

    def all(self, kind: type[ItemT]) -> dict[str, ItemT]:
        return {key: item for key, item in self.items.items() if isinstance(item, kind)}

    def draining(self) -> set[TaskID]:
        """Return the tasks that wait until this node has taken them out of its load balancers."""
        balancers = (item for item in self.items.values() if isinstance(item, BackendsItem | PortsItem))
        return {task_id for item in balancers for task_id in item.draining}

    def awaited(self) -> list[tuple[str, str]]:
        """Return (secret id, task id) for each value that a plugin has still to give."""
        return [key.partition(".")[::2] for key, item in self.all(FileItem).items() if item.is_awaited]
