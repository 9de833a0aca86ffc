"""Computes each node's assignments from the swarm's views. All managers get the same result at the same log position.

A node gets the specs and secrets of its tasks that have not ended, the networks of those tasks and of its attached
containers, its volumes, and the ingress ports of all services. If a plugin provides a secret, each task gets a separate
item for it until the task starts. The dispatcher adds the plugin's value to that item.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping

from msgspec.structs import replace

from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.node import LEFT, NodeState, NodeStatus
from engine.aggregates.swarm.service import ServiceState
from engine.aggregates.swarm.task import Phase, TaskState, container_of
from engine.aggregates.swarm.volume import PublishState
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.ids import NetworkID, short
from engine.aggregates.values.network.drivers import is_encrypted, over_ipv6, overlay_mtu
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.data_path import DataPeer
from engine.aggregates.values.swarm.service import PortConfig, Revision, ServiceSpec
from engine.lib.errors import Rejected
from engine.planning.swarm.assignment.items import (
    DEVICES,
    PEERS,
    AnyItem,
    Backend,
    BackendsItem,
    DevicesItem,
    FileItem,
    NetworkItem,
    PeersItem,
    PortsItem,
    SpecItem,
    TaskItem,
    VolumeItem,
    file_key,
    provided_key,
    spec_key,
)
from engine.planning.swarm.devices import wanted_devices
from engine.planning.swarm.networks import data_address, data_version, other_addresses, tunnel_key, tunnel_version
from engine.planning.swarm.templates import TaskTemplates
from engine.planning.swarm.volumes import for_plugin
from engine.projections.swarm.views import SwarmViews


class Assignments:
    """Computes the items of nodes, and caches those that several nodes get.

    Args:
        decrypt: Decrypts the values in the log.
    """

    def __init__(self, views: SwarmViews, decrypt: Callable[[EncryptedValue], bytes]) -> None:
        self._views = views
        self._decrypt = decrypt
        self._revisions: tuple[int, ...] = ()
        self._services: dict[str, tuple[object, dict[str, BackendsItem | PortsItem]]] = {}
        self._ingress_ports: dict[str, AnyItem] = {}
        self._on_network: dict[str, dict[str, AnyItem]] = {}
        self._attached_networks: dict[str, set[str]] = {}
        self._peers_item = PeersItem()
        self._devices = DevicesItem()
        self._networks: list[SwarmNetworkState] = []
        self._volumes: tuple[int, dict[NodeID, dict[str, AnyItem]]] = 0, {}

    def items_for(self, node_id: NodeID, previous: Mapping[str, AnyItem]) -> dict[str, AnyItem]:
        """Return a node's items by key.

        Args:
            node_id: The node.
            previous: The last result for this node. Its specs and files never change, and are not decrypted again.
        """
        views = self._views
        if views.nodes.get(node_id) is None:
            return {}
        self._refresh()
        items = dict(self._ingress_ports)
        network_ids = set(self._attached_networks.get(node_id, ()))
        for task in views.tasks.of(node_id):
            service = views.services.get(task.service_id)
            assert service is not None, "a service ends after its tasks"
            items[task.id] = TaskItem(
                task=_visible_to_node(task), is_balanced=bool(service.vips) or service.id in self._ingress_ports
            )
            if task.occupies and (key := spec_key(task)) not in items:
                revision = service.revisions[task.revision]
                items[key] = previous.get(key) or self._spec(revision)
                network_ids.update(revision.spec.network_ids)
                for reference in revision.spec.container.references:
                    key = file_key(reference.id, revision.editions)
                    if file := previous.get(key) or self._file(reference.id, revision):
                        items[key] = file
            if task.seen.phase.rank < Phase.STARTING.rank and task.is_wanted:
                for secret in service.revisions[task.revision].spec.container.secrets:
                    if (state := views.secrets.get(secret.id)) and state.driver:
                        key = provided_key(secret.id, task.id)
                        items[key] = previous.get(key) or FileItem(data=b"", is_awaited=True)
        for network_id in sorted(network_ids):
            items |= self._on_network.get(network_id, {})
        if network_ids or self._ingress_ports:
            items[PEERS] = self._peers_item
        if self._devices.names:
            items[DEVICES] = self._devices
        return items | self._volume_items().get(node_id, {})

    def _volume_items(self) -> dict[NodeID, dict[str, AnyItem]]:
        views = self._views
        if self._volumes[0] != views.volumes.revision:
            by_node: dict[NodeID, dict[str, AnyItem]] = {}
            for volume in views.volumes:
                if not volume.publications:
                    continue
                csi_volume = for_plugin(views, volume, self._decrypt)
                for node_id, publication in volume.publications.items():
                    for_node = (
                        csi_volume if publication.state is PublishState.PUBLISHED else replace(csi_volume, secrets={})
                    )
                    by_node.setdefault(node_id, {})[volume.id] = VolumeItem(volume=for_node, publication=publication)
            self._volumes = views.volumes.revision, by_node
        return self._volumes[1]

    def _spec(self, revision: Revision) -> SpecItem:
        credentials = self._decrypt(revision.auth) if revision.auth is not None else b""
        return SpecItem(spec=revision.opened(self._decrypt), credentials=credentials, editions=revision.editions)

    def _file(self, file_id: str, revision: Revision) -> FileItem | None:
        state = self._views.file(file_id)
        if state is None or (value := state.editions.get(revision.editions.get(file_id, 0))) is None:
            return None
        data = value if isinstance(value, bytes) else self._decrypt(value)
        return FileItem(data=data, templating=state.templating.name if state.templating else "")

    def _refresh(self) -> None:
        views = self._views
        revisions = (views.nodes.revision, views.networks.revision, views.services.revision, views.tasks.revision)
        if revisions == self._revisions:
            return
        if revisions[:2] != self._revisions[:2]:
            version = tunnel_version(views)
            self._networks = [
                _with_tunnel_options(replace(network, settings=network.settings.opened(self._decrypt)), version)
                for network in views.networks
                if not network.awaits_plugins
            ]
            if (peers := _peers_item(views, self._networks, version)) != self._peers_item:
                self._peers_item = peers
        if revisions[2:3] != self._revisions[2:3]:
            self._devices = DevicesItem(names=wanted_devices(views))
        self._on_network = {network.id: {network.id: NetworkItem(network=network)} for network in self._networks}
        self._ingress_ports = {}
        self._attached_networks = {}
        previous, self._services = self._services, {}
        for network in views.networks:
            for attachment in network.attachments.values():
                self._attached_networks.setdefault(attachment.node_id, set()).add(network.id)
        down = frozenset(node.id for node in views.nodes if node.status is NodeStatus.DOWN)
        for service in views.services:
            inputs = (service, views.tasks.revision_of(service.id), down)
            cached_inputs, items = previous.get(service.id, (None, {}))
            # An equal result stays the same object, which each node's items are then compared with at no cost.
            if cached_inputs != inputs and (current := _service_items(views, service, down)) != items:
                items = current
            self._services[service.id] = inputs, items
            for key, item in items.items():
                if isinstance(item, PortsItem):
                    self._ingress_ports[key] = item
                elif item.network_id in self._on_network:
                    self._on_network[item.network_id][key] = item
        self._revisions = revisions


def _visible_to_node(task: TaskState) -> TaskState:
    """Return a task as its node sees it: without a provisional shutdown, which the leader may take back."""
    return replace(task, desired=Phase.RUNNING) if task.provisional and task.occupies else task


def _with_tunnel_options(network: SwarmNetworkState, version: int) -> SwarmNetworkState:
    if version == 4 or network.settings.driver != "overlay":
        return network
    return replace(network, settings=replace(network.settings, options=over_ipv6(network.settings.options)))


def _peers_item(views: SwarmViews, networks: list[SwarmNetworkState], version: int) -> PeersItem:
    ingress = next((network for network in networks if network.ingress), SwarmNetworkState(id=NetworkID("")))
    others = sorted({address for node in views.nodes for address in other_addresses(node)})
    return PeersItem(
        peers={
            node.id: DataPeer(node.number, data_address(node), tunnel_key(node))
            for node in views.nodes
            if node.number and data_version(node) == version and node.message != LEFT
        },
        other_addresses=tuple(others),
        has_ipv6=version == 6 or any(":" in address for address in others),
        port=views.swarm.data_path_port if views.swarm else 0,
        mesh_vni=ingress.vni,
        mesh_is_encrypted=is_encrypted(ingress.settings.options),
        mesh_mtu=overlay_mtu(ingress.settings.options),
    )


def _service_items(
    views: SwarmViews, service: ServiceState, down: Collection[NodeID]
) -> dict[str, BackendsItem | PortsItem]:
    """Return a service's backends on each network, and its ingress ports.

    A task that was evicted from a node that is down is not a backend, although it keeps its addresses.
    """
    backends: dict[str, list[Backend]] = {key: [] for key in (*service.vips, *service.spec.network_ids)}
    serving: list[TaskState] = []
    for task in views.tasks.of(service.id):
        if not task.occupies or (not task.is_wanted and task.node_id in down):
            continue
        spec = service.revisions[task.revision].spec
        serves = task.serves
        if serves and spec.needs_ingress:
            serving.append(task)
        for network_id, addresses in task.addresses.items():
            names = _names(task, spec, views.nodes.get(task.node_id)) if task.is_wanted else ()
            backends.setdefault(network_id, []).append(Backend(task.node_id, addresses, names, serves))
    aliases = {network.target: network.aliases for network in service.spec.task_template.networks}
    draining = tuple(task.id for task in views.tasks.of(service.id) if task.is_draining and task.node_id not in down)
    items: dict[str, BackendsItem | PortsItem] = {
        f"{key}/{service.id}": BackendsItem(
            network_id=key,
            names=(service.name, *aliases.get(key, ())),
            vips=service.vips.get(key, ()),
            backends=tuple(on_network),
            draining=draining if key in service.vips else (),
        )
        for key, on_network in backends.items()
    }
    if ports := tuple(port for port in service.ports if port.is_ingress):
        subnets = tuple(
            pool.subnet for network in filter(None, map(views.networks.get, backends)) for pool in network.pools
        )
        items[service.id] = replace(_ports_item(service, ports, serving, subnets), draining=draining)
    return items


def _ports_item(
    service: ServiceState, ports: tuple[PortConfig, ...], serving: list[TaskState], subnets: tuple[str, ...]
) -> PortsItem:
    former = {
        revision: targets
        for revision in sorted({task.revision for task in serving})
        if (targets := _former_targets(ports, service.revisions[revision].spec))
    }
    item = PortsItem(
        ports=ports, serving=Counter(task.node_id for task in serving), subnets=subnets, former_targets=former
    )
    changed = set[str]().union(*former.values())
    listening = [task for task in serving if task.seen.ipv6_ports]

    def count(tasks: list[TaskState], port: PortConfig, *, ipv6: bool = False) -> Counter[NodeID]:
        return Counter(task.node_id for task in tasks if item.target_of(task, port, ipv6=ipv6))

    return replace(
        item,
        serving_at={port.place: count(serving, port) for port in ports if port.place in changed},
        serving_ipv6={port.place: counts for port in ports if (counts := count(listening, port, ipv6=True))},
    )


def _former_targets(ports: tuple[PortConfig, ...], spec: ServiceSpec) -> dict[str, int]:
    """Return the target ports of an older spec that differ from the current ones, by published port.

    The target is 0 if the older spec has none. If an update changes `8080:80` to `9090:80`, old tasks serve port 9090
    too, because the target port is the same.
    """
    spec_ports = [port for port in spec.endpoint.ports if port.is_ingress]
    by_place = {port.place: port.target_port for port in spec_ports}
    by_target = {port.target: port.target_port for port in spec_ports}
    targets = ((port, by_place.get(port.place) or by_target.get(port.target, 0)) for port in ports)
    return {port.place: target for port, target in targets if target != port.target_port}


def _names(task: TaskState, spec: ServiceSpec, node: NodeState | None) -> tuple[str, ...]:
    names = (task.name_in(spec.name), short(container_of(task.id)))
    if spec.container.hostname and node is not None:
        with contextlib.suppress(Rejected):  # The task's node reports it.
            return (*names, TaskTemplates(spec, task, node.description).hostname())
    return names
