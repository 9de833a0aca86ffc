"""Computes what each node must know from the cluster's views. Every manager computes the same at the same position.

A node gets the specs, secrets and networks of its own tasks only, and only while those have not ended. For the
secret of a plugin, each task has an item of its own until it starts, which the dispatcher fills in.
"""

from __future__ import annotations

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
from engine.errors import Rejected
from engine.planning.swarm.assignment.items import (
    PEERS,
    AnyItem,
    Backend,
    BackendsItem,
    FileItem,
    NetworkItem,
    PeersItem,
    PortsItem,
    SpecItem,
    TaskItem,
    VolumeItem,
    provided_key,
    spec_key,
)
from engine.planning.swarm.networks import data_address, data_version, other_addresses, tunnel_key, tunnel_version
from engine.planning.swarm.templates import TaskTemplates
from engine.planning.swarm.volumes import for_plugin
from engine.projections.swarm.views import ClusterViews


class Assignments:
    """decrypt: opens the values in the log. Items that several nodes get are computed once."""

    def __init__(self, views: ClusterViews, decrypt: Callable[[EncryptedValue], bytes]) -> None:
        self._views = views
        self._decrypt = decrypt
        self._basis: tuple[int, ...] = ()
        self._services: dict[str, tuple[object, dict[str, BackendsItem | PortsItem]]] = {}
        self._everywhere: dict[str, AnyItem] = {}
        self._on_network: dict[str, dict[str, AnyItem]] = {}
        self._visited: dict[str, set[str]] = {}
        self._peers = PeersItem()
        self._networks: list[SwarmNetworkState] = []
        self._volumes: tuple[int, dict[NodeID, dict[str, AnyItem]]] = 0, {}

    def of(self, node_id: NodeID, known: Mapping[str, AnyItem]) -> dict[str, AnyItem]:
        """known: the last result for this node, whose specs and files never change and are not decrypted again."""
        views = self._views
        if views.nodes.get(node_id) is None:
            return {}
        self._refresh()
        items, network_ids = dict(self._everywhere), set(self._visited.get(node_id, ()))
        for task in views.tasks.of(node_id):
            service = views.services.get(task.service_id)
            assert service is not None, "a service ends after its tasks"
            items[task.id] = TaskItem(
                task=_as_told(task), is_balanced=bool(service.vips) or service.id in self._everywhere
            )
            if task.occupies and (key := spec_key(task)) not in items:
                revision = service.revisions[task.revision]
                items[key] = known.get(key) or self._spec(revision)
                network_ids.update(revision.spec.network_ids)
                for reference in revision.spec.container.references:
                    if file := known.get(reference.id) or self._file(reference.id):
                        items[reference.id] = file
            if task.seen.phase.rank < Phase.STARTING.rank and task.is_wanted:
                for secret in service.revisions[task.revision].spec.container.secrets:
                    if (state := views.secrets.get(secret.id)) and state.driver:
                        key = provided_key(secret.id, task.id)
                        items[key] = known.get(key) or FileItem(data=b"", is_awaited=True)
        for network_id in sorted(network_ids):
            items |= self._on_network.get(network_id, {})
        if network_ids or self._everywhere:
            items[PEERS] = self._peers
        return items | self._published().get(node_id, {})

    def _published(self) -> dict[NodeID, dict[str, AnyItem]]:
        views = self._views
        if self._volumes[0] != views.volumes.revision:
            found: dict[NodeID, dict[str, AnyItem]] = {}
            for volume in (each for each in views.volumes if each.publications):
                opened = for_plugin(views, volume, self._decrypt)
                for node_id, publication in volume.publications.items():
                    shown = opened if publication.state is PublishState.PUBLISHED else replace(opened, secrets={})
                    found.setdefault(node_id, {})[volume.id] = VolumeItem(volume=shown, publication=publication)
            self._volumes = views.volumes.revision, found
        return self._volumes[1]

    def _spec(self, revision: Revision) -> SpecItem:
        credentials = self._decrypt(revision.auth) if revision.auth is not None else b""
        return SpecItem(spec=revision.opened(self._decrypt), credentials=credentials)

    def _file(self, key: str) -> FileItem | None:
        state = self._views.secrets.get(key) or self._views.configs.get(key)
        if state is None or state.value is None:
            return None
        data = state.value if isinstance(state.value, bytes) else self._decrypt(state.value)
        return FileItem(data=data, templating=state.templating.name if state.templating else "")

    def _refresh(self) -> None:
        views = self._views
        basis = (views.nodes.revision, views.networks.revision, views.services.revision, views.tasks.revision)
        if basis == self._basis:
            return
        if basis[:2] != self._basis[:2]:
            version = tunnel_version(views)
            self._networks = [
                _as_tunneled(replace(network, settings=network.settings.opened(self._decrypt)), version)
                for network in views.networks
                if not network.awaits_plugins
            ]
            if (peers := _peers(views, self._networks, version)) != self._peers:
                self._peers = peers
        self._on_network = {network.id: {network.id: NetworkItem(network=network)} for network in self._networks}
        self._everywhere, self._visited, earlier, self._services = {}, {}, self._services, {}
        for network in views.networks:
            for guest in network.guests.values():
                self._visited.setdefault(guest.node_id, set()).add(network.id)
        down = frozenset(node.id for node in views.nodes if node.status is NodeStatus.DOWN)
        for service in views.services:
            inputs, kept = (service, views.tasks.revision_of(service.id), down), earlier.get(service.id)
            items = kept[1] if kept is not None and kept[0] == inputs else _of_service(views, service, down)
            self._services[service.id] = inputs, items
            for key, item in items.items():
                audience = (
                    self._everywhere if isinstance(item, PortsItem) else self._on_network.get(item.network_id, {})
                )
                audience[key] = item
        self._basis = basis


def _as_told(task: TaskState) -> TaskState:
    """A node does not learn of a provisional shutdown, which the leader may take back."""
    return replace(task, desired=Phase.RUNNING) if task.provisional and task.occupies else task


def _as_tunneled(network: SwarmNetworkState, version: int) -> SwarmNetworkState:
    if version == 4 or network.settings.driver != "overlay":
        return network
    return replace(network, settings=replace(network.settings, options=over_ipv6(network.settings.options)))


def _peers(views: ClusterViews, networks: list[SwarmNetworkState], version: int) -> PeersItem:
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
        port=views.cluster.data_path_port if views.cluster else 0,
        mesh_vni=ingress.vni,
        mesh_is_encrypted=is_encrypted(ingress.settings.options),
        mesh_mtu=overlay_mtu(ingress.settings.options),
    )


def _of_service(
    views: ClusterViews, service: ServiceState, down: Collection[NodeID]
) -> dict[str, BackendsItem | PortsItem]:
    """A task that was taken from a node that is down leaves its networks at once, although it keeps its addresses."""
    backends: dict[str, list[Backend]] = {key: [] for key in (*service.vips, *service.spec.network_ids)}
    serving: list[TaskState] = []
    for task in views.tasks.of(service.id):
        if not task.occupies or (not task.is_wanted and task.node_id in down):
            continue
        spec, serves = service.revisions[task.revision].spec, task.serves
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
            backends=tuple(found),
            draining=draining if key in service.vips else (),
        )
        for key, found in backends.items()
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
    changed, listening = set[str]().union(*former.values()), [task for task in serving if task.seen.ipv6_ports]

    def count(tasks: list[TaskState], port: PortConfig, *, ipv6: bool = False) -> Counter[NodeID]:
        return Counter(task.node_id for task in tasks if item.target_of(task, port, ipv6=ipv6))

    return replace(
        item,
        serving_at={port.place: count(serving, port) for port in ports if port.place in changed},
        serving_ipv6={port.place: found for port in ports if (found := count(listening, port, ipv6=True))},
    )


def _former_targets(ports: tuple[PortConfig, ...], spec: ServiceSpec) -> dict[str, int]:
    """A target that the spec publishes under another number serves the new number too."""
    own = [port for port in spec.endpoint.ports if port.is_ingress]
    by_place, by_target = (
        {each.place: each.target_port for each in own},
        {each.target: each.target_port for each in own},
    )
    found = ((port, by_place.get(port.place) or by_target.get(port.target, 0)) for port in ports)
    return {port.place: target for port, target in found if target != port.target_port}


def _names(task: TaskState, spec: ServiceSpec, node: NodeState | None) -> tuple[str, ...]:
    names = (task.name_in(spec.name), short(container_of(task.id)))
    if spec.container.hostname and node is not None:
        with contextlib.suppress(Rejected):  # The task's node reports it.
            return (*names, TaskTemplates(spec, task, node.description).hostname())
    return names
