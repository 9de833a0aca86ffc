"""Allocates what must be unique in the cluster: addresses, published ports, and the numbers of nodes.

Only the leader allocates, one transaction after the other, so its views show all that is taken.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from engine.aggregates.decider import Command, Reason, Rejected
from engine.aggregates.node import NumberNode
from engine.aggregates.service import AllocateService, ServiceState
from engine.aggregates.swarm_network import AllocateGuest, ReleaseGuest, SwarmNetworkState
from engine.aggregates.values.cluster import refused
from engine.aggregates.values.service import PortConfig
from engine.aggregates.values.subnet import Pool, next_address
from engine.planning.services.draft import Draft
from engine.planning.services.networks import NODE_NETWORKS
from engine.projections.cluster import ClusterViews

DYNAMIC_PORTS = range(30000, 32768)
GUESTS_AT_ONCE = 200


class AddressBook:
    """Hands out the free addresses of networks, for one transaction."""

    def __init__(self, views: ClusterViews) -> None:
        self._views = views
        self._taken: dict[str, set[str]] = {}
        self._cursors: dict[str, str] = {}

    def take(self, network_ids: Iterable[str], wanted: Sequence[str] = ()) -> dict[str, tuple[str, ...]]:
        """Return addresses on those of the networks that span nodes. Raises Rejected."""
        found = {}
        for network_id in network_ids:
            network = None if network_id in NODE_NETWORKS else self._views.networks.find(network_id)
            if network is not None and network.pools:
                found[network_id] = tuple(self._next(network, pool, wanted) for pool in network.pools)
        return found

    def _next(self, network: SwarmNetworkState, pool: Pool, wanted: Sequence[str]) -> str:
        if network.id not in self._taken:
            self._taken[network.id] = taken_addresses(self._views, network)
        chosen = next((address for address in wanted if (":" in address) == (":" in pool.subnet)), "")
        if "%" in chosen:  # Python accepts the zone of an IPv6 address, and the kernels of the other nodes do not.
            raise Rejected(Reason.INVALID, f"network {network.name}: invalid IPv6 address: {chosen}")
        try:
            address = next_address(pool, self._taken[network.id], chosen, self._cursors.get(pool.subnet, ""))
        except Rejected as error:
            raise Rejected(error.reason, f"network {network.name} ({pool.subnet}): {error.message}") from error
        self._taken[network.id].add(address)
        self._cursors[pool.subnet] = address
        return address


def taken_addresses(views: ClusterViews, network: SwarmNetworkState) -> set[str]:
    return set(views.tasks.addresses(network.id)).union(
        *(service.vips.get(network.id, ()) for service in views.services),
        *(guest.addresses for guest in network.guests.values()),
    )


def allocate_endpoint(draft: Draft, book: AddressBook) -> None:
    """Give the service its ports and VIPs. It keeps those that it has, and its VIP on a network as long as one of its
    tasks is there. Raises Rejected."""
    service, spec = draft.service, draft.service.spec
    vips = {}
    if spec.endpoint.mode == "vip":
        used = {*spec.network_ids, *(key for task in draft.tasks if task.occupies for key in task.addresses)}
        vips = {key: addresses for key, addresses in service.vips.items() if key in used}
        vips |= book.take(key for key in spec.network_ids if key not in vips)
    draft.change(AllocateService(service_id=service.id, ports=_ports(draft.views, service), vips=vips))


def _ports(views: ClusterViews, service: ServiceState) -> tuple[PortConfig, ...]:
    asked = service.spec.endpoint.ports
    if asked == service.ports and all(port.published_port for port in asked):
        return asked
    # The API has checked this too, but two requests may have passed its check at the same time.
    check_ports(asked, ((other, other.ports) for other in views.services if other.id != service.id))
    others = [other for other in views.services if other.id != service.id and other.is_present]
    taken = {port.place for other in others for port in other.ports} | {port.place for port in asked}
    numbers = {port.protocol: iter(DYNAMIC_PORTS) for port in asked}
    held = {replace(port, published_port=0): port for port in service.ports if port.place not in taken}
    taken |= {port.place for port in held.values()}
    found = []
    for port in asked:
        if port.is_ingress and not port.published_port:
            free = (replace(port, published_port=number) for number in numbers[port.protocol])
            chosen = held.get(port) or next((each for each in free if each.place not in taken), None)
            if chosen is None:
                raise Rejected(Reason.UNAVAILABLE, "all ports from 30000 to 32767 are published")
            port = chosen
        found.append(port)
    return tuple(found)


def check_ports(asked: Iterable[PortConfig], others: Iterable[tuple[ServiceState, Iterable[PortConfig]]]) -> None:
    """Two services can share a port only if both publish it in host mode. Raises Rejected."""
    wanted = {port.place: port for port in asked if port.published_port}
    for other, ports in others:
        for port in ports:
            if port.place in wanted and (port.is_ingress or wanted[port.place].is_ingress):
                kind = "an ingress" if port.is_ingress else "a host-published"
                words = f"is already in use by service '{other.name}' ({other.id}) as {kind} port"
                raise refused("InvalidArgument", f"port '{port.published_port}' {words}")


def plan_guests(views: ClusterViews, network: SwarmNetworkState) -> tuple[Command, ...]:
    """Give addresses to the network's new guests, and release those of removed nodes."""
    book = AddressBook(views)
    commands: list[Command] = []
    for key, guest in network.guests.items():
        if len(commands) == GUESTS_AT_ONCE:
            break
        if views.nodes.get(guest.node_id) is None:
            commands.append(ReleaseGuest(network_id=network.id, container_id=key, node_id=guest.node_id))
        elif network.pools and not (guest.addresses or guest.error):
            try:
                addresses = book.take([network.id], guest.wanted)[network.id]
                commands.append(AllocateGuest(network_id=network.id, container_id=key, addresses=addresses))
            except Rejected as error:
                commands.append(AllocateGuest(network_id=network.id, container_id=key, error=error.message))
    return tuple(commands)


def plan_numbers(views: ClusterViews, now: int) -> tuple[Command, ...]:
    """Give each new node the lowest free number, by which the routing mesh knows it."""
    taken = {node.number for node in views.nodes}
    free = (number for number in itertools.count(1) if number not in taken)
    return tuple(NumberNode(node_id=node.id, at=now, number=next(free)) for node in views.nodes if not node.number)
