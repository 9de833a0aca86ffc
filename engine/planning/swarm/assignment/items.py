"""What a node is assigned: items by key. A manager sends only the items that have changed."""

from collections.abc import Mapping
from typing import override

import msgspec

from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.swarm.volume import Publication
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.cluster_volume import CsiVolume
from engine.aggregates.values.swarm.data_path import DataPeer
from engine.aggregates.values.swarm.service import PortConfig, ServiceSpec, TaskID


class _Item(msgspec.Struct, frozen=True, kw_only=True, tag=True, omit_defaults=True):
    @override
    def __repr__(self) -> str:
        return f"{type(self).__name__}(***)"


class TaskItem(_Item, frozen=True, kw_only=True):
    """A task of the node. Its key is the task's id.

    Attributes:
        is_balanced: Whether the task's service is behind load balancers: it has a virtual IP or an ingress port.
    """

    task: TaskState
    is_balanced: bool = False


class SpecItem(_Item, frozen=True, kw_only=True):
    """A revision of a service, with its environment decrypted. Its key is `spec_key`.

    Attributes:
        credentials: The credentials for the registry, as msgpack.
        editions: See `Revision.editions`.
    """

    spec: ServiceSpec
    credentials: bytes = b""
    editions: Mapping[str, int] = {}


class FileItem(_Item, frozen=True, kw_only=True):
    """The value of a secret or config. Its key is `file_key` or `provided_key`.

    Attributes:
        templating: The name of its template driver, or "".
        is_awaited: The secret's plugin has not answered yet.
        error: Why the plugin has given no value.
    """

    data: bytes
    templating: str = ""
    is_awaited: bool = False
    error: str = ""


class VolumeItem(_Item, frozen=True, kw_only=True):
    """A cluster volume, with its secrets while it is published on the node. Its key is the volume's id."""

    volume: CsiVolume
    publication: Publication


class NetworkItem(_Item, frozen=True, kw_only=True):
    """A network that the node needs. Its key is the network's id."""

    network: SwarmNetworkState


class Backend(msgspec.Struct, frozen=True, array_like=True):
    """A task on a network.

    Attributes:
        serves: Whether it gets connections to its service.
    """

    node_id: NodeID
    addresses: tuple[str, ...]
    names: tuple[str, ...]
    serves: bool


class BackendsItem(_Item, frozen=True, kw_only=True):
    """The names, virtual addresses and tasks of a service on one network. Its key is `<network id>/<service id>`.

    Attributes:
        names: The service's name and its aliases.
        vips: The service's virtual addresses; none in the mode dnsrr.
        draining: The tasks that are to be stopped, but keep running until all nodes have applied this item, and so have
            taken them out of their load balancers.
    """

    network_id: str
    names: tuple[str, ...]
    vips: tuple[str, ...]
    backends: tuple[Backend, ...]
    draining: tuple[TaskID, ...] = ()


class PortsItem(_Item, frozen=True, kw_only=True):
    """A service's ports in the routing mesh. Its key is the service's id.

    During an update that changes the ports, each task keeps the target ports of its own revision of the spec. Below,
    a "place" is a published port with its protocol, such as `8080/tcp` (`PortConfig.place`).

    Attributes:
        serving: For each node, the number of its tasks that accept connections.
        subnets: The subnets of the tasks' networks.
        serving_ipv6: For each place and node, the number of tasks that accept IPv6 connections.
        former_targets: For each older revision and place, the target port if it differs from the current one; 0 if that
            revision has neither that published port nor its current target port.
        serving_at: Like `serving`, for each place in `former_targets`. At those places it applies instead of `serving`.
        draining: The tasks that are to be stopped, but keep running until all nodes have taken them out of their load
            balancers.
    """

    ports: tuple[PortConfig, ...]
    serving: Mapping[NodeID, int]
    subnets: tuple[str, ...]
    serving_ipv6: Mapping[str, Mapping[NodeID, int]] = {}
    former_targets: Mapping[int, Mapping[str, int]] = {}
    serving_at: Mapping[str, Mapping[NodeID, int]] = {}
    draining: tuple[TaskID, ...] = ()

    def target_of(self, task: TaskState, port: PortConfig, *, ipv6: bool = False) -> int:
        """Return the port of a task to which connections to a published port go; 0 if the task does not serve it."""
        target = self.former_targets.get(task.revision, {}).get(port.place, port.target_port)
        return 0 if ipv6 and f"{target}/{port.protocol}" not in task.seen.ipv6_ports else target


class PeersItem(_Item, frozen=True, kw_only=True):
    """The nodes of the swarm, and the settings of its data path. Its key is `PEERS`.

    Attributes:
        port: The UDP port of VXLAN.
        mesh_vni: The VXLAN id of the ingress network. The other `mesh_` fields describe that network too.
        other_addresses: The addresses that nodes have besides the one for their data path.
        has_ipv6: Whether the swarm's tunnels use IPv6, or one of `other_addresses` is an IPv6 address.
    """

    peers: Mapping[NodeID, DataPeer] = {}
    port: int = 0
    mesh_vni: int = 0
    mesh_mtu: int = 0
    mesh_is_encrypted: bool = False
    other_addresses: tuple[str, ...] = ()
    has_ipv6: bool = False


class DevicesItem(_Item, frozen=True, kw_only=True):
    """The devices that services ask for, which each node looks for. Its key is `DEVICES`."""

    names: tuple[str, ...] = ()


DEVICES = "devices"
PEERS = "peers"
RouteItem = NetworkItem | BackendsItem | PortsItem | PeersItem
AnyItem = TaskItem | SpecItem | FileItem | VolumeItem | DevicesItem | RouteItem


def spec_key(task: TaskState) -> str:
    return f"{task.service_id}@{task.revision}"


def file_key(file_id: str, editions: Mapping[str, int]) -> str:
    """Return the key of the content that a secret or config has for one revision of a service."""
    return f"{file_id}@{editions[file_id]}" if file_id in editions else file_id


def provided_key(secret_id: str, task_id: str) -> str:
    """Return the key of the value that a secret's plugin gives to one task."""
    return f"{secret_id}.{task_id}"


class Assigned:
    """Everything that the managers have assigned to one node, such as its tasks, secrets and networks."""

    def __init__(self, items: Mapping[str, AnyItem]) -> None:
        self.items = items

    @property
    def swarm(self) -> PeersItem:
        return self.get(PeersItem, PEERS) or PeersItem()

    def get[ItemT: AnyItem](self, kind: type[ItemT], key: str) -> ItemT | None:
        item = self.items.get(key)
        return item if isinstance(item, kind) else None

    def all[ItemT: AnyItem](self, kind: type[ItemT]) -> dict[str, ItemT]:
        return {key: item for key, item in self.items.items() if isinstance(item, kind)}

    def draining(self) -> set[TaskID]:
        """Return the tasks that wait until this node has taken them out of its load balancers."""
        balancers = (item for item in self.items.values() if isinstance(item, BackendsItem | PortsItem))
        return {task_id for item in balancers for task_id in item.draining}

    def awaited(self) -> list[tuple[str, str]]:
        """Return (secret id, task id) for each secret whose value a secret plugin has not yet provided for a task."""
        return [key.partition(".")[::2] for key, item in self.all(FileItem).items() if item.is_awaited]
