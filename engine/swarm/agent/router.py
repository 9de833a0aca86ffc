"""Keeps a node's networks, names, virtual addresses and tunnels as its assignments say.

The last assignments, without specs and secrets, are kept in a file in memory. An engine that restarts while no manager
can be reached therefore still resolves names, and knows what it has left in the kernel.
"""

import contextlib
import itertools
import logging
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial

import msgspec
import trio

from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.data_path import DataPath, DataPeer
from engine.aggregates.values.swarm.service import TaskID
from engine.drivers.interfaces.network import NameRecord
from engine.drivers.interfaces.swarm import SwarmDrivers
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError, Rejected
from engine.planning.swarm.assignment.containers import task_of
from engine.planning.swarm.assignment.items import Assigned, BackendsItem, NetworkItem, PortsItem, RouteItem, TaskItem
from engine.planning.swarm.assignment.node_network import OverlayPlan, plan_data_path, plan_overlays
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.network.local_networks import LocalNetworks

ROUTES = "routes"
"""The owner and the name of that file."""
MESH = "mesh"
NAME_CONFLICT_S = 15.0
"""How long a network waits for the standalone containers of a removed one with its name."""
CHECK_S = 10.0
"""How often the kernel is compared with the assignments, and what has failed is tried again."""
ROLL_CALL_S = 1.0
ROLL_CALLS_MAX = 50
"""A node without a manager asks this many others in each ROLL_CALL_S which of their tasks still run."""
GATHER_S_MAX = 1.0
"""After it has updated the containers, the router pauses for as long as that took, so that changes are combined."""
_SAVED: msgspec.msgpack.Decoder[dict[str, TaskItem | RouteItem]] = msgspec.msgpack.Decoder(
    dict[str, TaskItem | RouteItem]
)
logger = logging.getLogger("ishmael.swarm")


class Router:
    """Applies this node's assignments to the kernel and the resolver, and repairs what has changed there.

    Args:
        confirm: Called after assignments were applied, with the draining tasks that no rule leads to any more.
    """

    def __init__(
        self,
        store: StateStore,
        drivers: SwarmDrivers,
        local: LocalNetworks,
        network: ContainerNetwork,
        node_id: NodeID,
        confirm: Callable[[Collection[TaskID]], None] = lambda _: None,
    ) -> None:
        self._confirm = confirm
        self._store = store
        self._network = network
        self._node_id = node_id
        self._local = local
        self._drivers = drivers
        self._assigned: Assigned | None = None
        self.in_force = Assigned({})
        """The assignments that were last applied, possibly those from before a restart."""
        self.path = DataPath()
        """The data path that was last applied."""
        self._applied: DataPath | None = None
        self._creation_errors: dict[str, str] = {}
        self._kernel_errors: Mapping[str, str] = {}
        self._balance_errors: Mapping[str, str] = {}
        self._changed = Notifier()
        self._settled = Notifier()
        self._generation = self._applied_generation = 0
        self._joinable: Collection[str] = ()
        self._retry_is_due = False
        self._rolls: dict[str, dict[NodeID, Collection[str]]] = {}
        """By network id or MESH, what other nodes have answered since the last assignments."""

    @property
    def errors(self) -> list[str]:
        """Why rules for tunnels, published ports or virtual addresses are not in force. They are tried again."""
        of_containers = (f"container {name}: {error}" for name, error in self._balance_errors.items())
        return sorted({*self._kernel_errors.values(), *of_containers})

    @property
    def refused_containers(self) -> list[str]:
        """The standalone containers that use an address which the leader has not given them, as "NAME on NETWORK".

        A swarm that is restored from a backup may give an address away before this node can claim it again.
        """
        views = self._store.views
        refused = []
        for network_id, item in self.in_force.all(NetworkItem).items():
            local = views.networks.get(network_id)
            for key, endpoint in local.endpoints.items() if local is not None else ():
                attachment = item.network.attachments.get(key)
                if attachment is None or not (attachment.addresses or attachment.error):
                    continue
                used = {endpoint.ipv4_address, endpoint.ipv6_address} - {""}
                if used.difference(attachment.addresses) and (container := views.containers.get(key)):
                    refused.append(f"{container.name} on {item.network.name}")
        return refused

    def assign(self, assigned: Assigned) -> None:
        self._assigned = assigned
        self._generation += 1
        self._rolls = {}
        self._changed.notify()

    def refresh(self) -> None:
        """Apply the assignments again, because containers or networks of the node have changed."""
        self._changed.notify()

    async def ready(self, network_ids: Collection[str], places: Collection[str] = ()) -> None:
        """Wait until the assignments of this moment are applied, and some networks can be joined.

        Args:
            network_ids: The networks.
            places: Ports of the routing mesh that must work too, such as "8080/tcp".

        Raises:
            DriverError: One of them does not work.
        """
        generation = self._generation
        deadline = trio.current_time() + NAME_CONFLICT_S
        while True:
            if self._applied_generation >= generation and self._assigned is not None:
                for key in (*network_ids, *places, *([GATEWAY_NETWORK] if network_ids or places else [])):
                    if error := self._creation_errors.get(key) or self._kernel_errors.get(key):
                        raise DriverError("prepare the network", error)
                if all(key in self._joinable or key not in self._assigned.items for key in network_ids):
                    return
                if any(map(self._awaits_tasks_of_namesake, network_ids)):
                    deadline = trio.current_time() + NAME_CONFLICT_S
                if trio.current_time() >= deadline:
                    raise DriverError(
                        "prepare the network", "a removed network of the same name still has containers on this node"
                    )
            with trio.move_on_after(NAME_CONFLICT_S / 10):
                await self._settled.next.wait()

    def _awaits_tasks_of_namesake(self, network_id: str) -> bool:
        """Whether a removed network with the name of this one still has tasks, which end within their grace period."""
        views = self._store.views
        item = self.in_force.get(NetworkItem, network_id)
        namesake = views.networks.named(item.network.name) if item is not None else None
        if namesake is None or namesake.network_id == network_id:
            return False
        containers = filter(None, map(views.containers.get, namesake.endpoints))
        return any(container.alive and task_of(container) for container in containers)

    async def run(self) -> None:
        """Apply each new assignment, until cancelled."""
        saved = self._drivers.files.read(ROUTES, ROUTES)
        restored = None
        if saved is None:
            self._applied = DataPath()
        else:
            with contextlib.suppress(msgspec.MsgspecError):  # Another version has written it.
                restored = Assigned(_SAVED.decode(saved))
                await self._route(restored)
        check_at = trio.current_time() + CHECK_S
        while True:
            changed = self._changed.next
            generation = self._generation
            if (assigned := self._assigned) is not None:
                await self._create_networks(assigned)
                await self._route(assigned)
                self._joinable = frozenset(self._store.views.networks.keys())
                self._applied_generation = generation
                self._settled.notify()
            elif restored is not None:
                await self._route(restored)
            began = trio.current_time()
            await self._balance()
            if assigned is not None or restored is not None:
                self._confirm(self._withdrawn_tasks())
            await trio.sleep(min(trio.current_time() - began, GATHER_S_MAX))
            needs_check = self._creation_errors or self._applied != DataPath()
            with trio.move_on_at(check_at if needs_check else math.inf) as timeout:
                await changed.wait()
            if timeout.cancelled_caught:
                check_at = trio.current_time() + CHECK_S
                self._applied = None
                self._retry_is_due = True

    async def call_rolls(self, has_manager: Callable[[], bool]) -> None:
        """Answer roll calls, and make them while no manager tells of ended tasks. Runs until cancelled."""
        self._drivers.overlays.answer_roll_calls(self._running_on)
        for turn in itertools.count():
            await trio.sleep(ROLL_CALL_S)
            if has_manager():
                continue
            node_ids = {peer.number: node_id for node_id, peer in self.in_force.swarm.peers.items()}
            targets = [
                (key, vni, peer, node_ids[peer.number])
                for key, vni, peers in self._links_with_tasks()
                for peer in sorted(peers, key=lambda peer: peer.number)
                if peer.number in node_ids
            ]
            rounds = math.ceil(len(targets) / ROLL_CALLS_MAX) or 1
            async with trio.open_nursery() as nursery:
                for target in targets[turn % rounds :: rounds]:
                    nursery.start_soon(self._call_roll, *target)

    def _links_with_tasks(self) -> Iterator[tuple[str, int, Iterable[DataPeer]]]:
        """Yield the key in `_rolls`, the VNI and the other nodes that have tasks, for each network and the mesh."""
        yield from ((tunnel.network_id, tunnel.vni, tunnel.senders) for tunnel in self.path.tunnels)
        if self.path.mesh is not None:
            serving = {node_id for item in self.in_force.all(PortsItem).values() for node_id in item.serving}
            peers = {peer for node_id, peer in self.in_force.swarm.peers.items() if node_id in serving}
            yield MESH, self.path.mesh.vni, peers.intersection(self.path.peers)

    async def _call_roll(self, key: str, vni: int, peer: DataPeer, node_id: NodeID) -> None:
        roll = self._rolls.setdefault(key, {})  # It is dropped if assignments come before the answer.
        running = await self._drivers.overlays.call_roll(vni, peer, ROLL_CALL_S / 2)
        if running is not None and running != roll.get(node_id):
            roll[node_id] = running
            self.refresh()

    def _running_on(self, network_id: NetworkID) -> set[str]:
        views = self._store.views
        network = views.networks.get(network_id)
        return {
            endpoint.ipv4_address
            for endpoint in (network.endpoints.values() if network is not None else ())
            if endpoint.ipv4_address and (container := views.containers.get(endpoint.container_id)) and container.alive
        }

    async def clear(self) -> None:
        """Remove everything, because the node has left its swarm."""
        if self._drivers.files.read(ROUTES, ROUTES) is not None:
            await self._route(Assigned({}))
        await self._local.remove_unused(())
        await self._local.remove_gateway()

    async def _create_networks(self, assigned: Assigned) -> None:
        networks = assigned.all(NetworkItem)
        await self._local.remove_unused(networks)
        steps = {key: partial(self._local.ensure, item.network) for key, item in networks.items()}
        if assigned.all(PortsItem) or any(item.network.vni for item in networks.values()):
            steps[GATEWAY_NETWORK] = partial(self._local.ensure_gateway)
        # A failure is an event of the node's log, which wakes this loop. It is tried again only at the next check.
        failed = (
            {}
            if self._retry_is_due
            else {key: message for key, message in self._creation_errors.items() if key in steps}
        )
        for key, step in steps.items():
            try:
                if key not in failed:
                    await step()
            except (Rejected, DriverError) as error:
                failed[key] = error.message
        self._creation_errors = failed
        self._retry_is_due = False

    async def _route(self, assigned: Assigned) -> None:
        local = self._store.views.networks
        files = self._drivers.files
        rolls = {
            key: {**self._rolls.get(key, {}), self._node_id: self._running_on(item.network.id)}
            for key, item in assigned.all(NetworkItem).items()
            if not item.network.settings.has_plugins
        }
        overlays = plan_overlays(assigned, local, rolls)
        self.in_force = assigned
        self._network.vips = {overlay.network.id: overlay.vips for overlay in overlays}
        self._network.names.share({overlay.network.id: zone_records(overlay) for overlay in overlays})
        path = plan_data_path(assigned, self._node_id, overlays, local, self._rolls.get(MESH, {}))
        if path != DataPath():
            public = {key: item for key, item in assigned.items.items() if isinstance(item, TaskItem | RouteItem)}
            files.write(ROUTES, ROUTES, msgspec.msgpack.encode(public))
        if path == self._applied:
            return
        errors = await self._drivers.overlays.apply(path)
        for error in set(errors.values()) - set(self._kernel_errors.values()):
            logger.warning("%s", error)
        self._applied = self.path = path
        self._kernel_errors = errors
        if path == DataPath() and not errors:
            files.discard(ROUTES)

    async def _balance(self) -> None:
        errors = await self._network.rebalance()
        for name in errors.keys() - self._balance_errors.keys():
            logger.warning("cannot update the virtual addresses of container %s: %s", name, errors[name])
        self._balance_errors = errors

    def _withdrawn_tasks(self) -> set[TaskID]:
        """Return the draining tasks, without those to which a rule that could not be replaced may still lead."""
        withdrawn = self.in_force.draining()
        for service in self.in_force.all(PortsItem).values():
            if any(port.place in self._kernel_errors for port in service.ports):
                withdrawn.difference_update(service.draining)
        if self._balance_errors:
            for backends in self.in_force.all(BackendsItem).values():
                withdrawn.difference_update(backends.draining)
        return withdrawn


def zone_records(overlay: OverlayPlan) -> tuple[NameRecord, ...]:
    """Return the records that the swarm adds to a network's DNS zone."""
    return tuple(
        NameRecord(
            name=name, ipv4_address="".join(addresses[:1]), ipv6_address="".join(addresses[1:]), priority=int(priority)
        )
        for name, addresses, priority in overlay.names
    )
