"""Allocates what must be unique in the swarm: addresses, published ports, and the numbers of nodes.

Only the leader allocates, one transaction after the other, so its views show all that is taken.
"""

import ipaddress
import itertools
from collections.abc import Collection, Iterable, Mapping, Sequence

from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.network.grants import WithdrawGrant
from engine.aggregates.swarm.network import AllocateGuest, ContainerAttachment, ReleaseGuest, SwarmNetworkState
from engine.aggregates.swarm.node import LEFT, NumberNode
from engine.aggregates.swarm.service import AllocateService, ServiceState
from engine.aggregates.values.network.subnet import (
    Pool,
    by_family,
    capacity,
    mac_address,
    next_in_pools,
    parse_mac_address,
    pool_of,
)
from engine.aggregates.values.swarm.service import PortConfig
from engine.lib.errors import Reason, Rejected
from engine.planning.swarm.networks import NODE_NETWORKS
from engine.planning.swarm.orchestration.draft import STEP_COMMANDS, Draft
from engine.planning.swarm.plugin_addresses import AddressPending, Demand, PluginAddresses, demands_of
from engine.planning.swarm.references import check_ports
from engine.projections.swarm.views import SwarmViews

DYNAMIC_PORTS = range(30000, 32768)
ATTACHMENTS_AT_ONCE = 200
ATTACHMENTS_PER_FREE_ADDRESS = 3
"""The most attachments of workers for each address that stays free.

So workers can take at most three quarters of the addresses that the rest of a network leaves.
"""


class AddressBook:
    """Hands out the free addresses of networks, for one transaction."""

    def __init__(self, views: SwarmViews) -> None:
        self._views = views
        self._taken: dict[str, set[str]] = {}
        self._plugin_addresses: dict[str, PluginAddresses] = {}
        self._cursors: dict[str, str] = {}

    def take(self, owner: str, network_ids: Iterable[str], requested: Sequence[str] = ()) -> dict[str, tuple[str, ...]]:
        """Allocate addresses for a task, a service or an attached container, and return them by network id.

        Networks without swarm-wide address pools, such as `host`, are skipped. Raises Rejected.
        """
        addresses: dict[str, tuple[str, ...]] = {}
        for network in (self._views.networks.find(key) for key in network_ids if key not in NODE_NETWORKS):
            if network.awaits_plugins:
                message = f"network {network.name}: waiting for its plugins"
                raise AddressPending(Reason.UNAVAILABLE, message)
            if network.pools:
                addresses[network.id] = tuple(
                    self._next(network, demand) for demand in demands_of(owner, network, requested)
                )
        return addresses

    def _next(self, network: SwarmNetworkState, demand: Demand) -> str:
        if network.id not in self._taken:
            self._taken[network.id] = taken_addresses(self._views, network)
            self._plugin_addresses[network.id] = PluginAddresses(self._views, network)
        taken = self._taken[network.id]
        chosen = self._plugin_addresses[network.id].granted(demand) if network.ipam_plugin else demand.wanted
        try:
            pool, address = free_address(demand.pools, taken, chosen, self._cursors)
        except Rejected as error:
            raise Rejected(error.reason, f"network {network.name} ({demand.subnets}): {error.message}") from error
        taken.add(address)
        self._cursors[pool.subnet] = address
        return address


def free_address(
    pools: Sequence[Pool], taken: Collection[str], chosen: str, cursors: Mapping[str, str]
) -> tuple[Pool, str]:
    """Return the requested address or the next free one, together with its pool. Raises Rejected.

    `chosen` is a requested address, or "" for any. It may come from another node, so an IPv6 zone (`%eth0`) is refused.
    """
    if "%" in chosen:  # Python accepts the zone of an IPv6 address, and the kernels of the other nodes do not.
        raise Rejected(Reason.INVALID, f"invalid IPv6 address: {chosen}")
    return next_in_pools(pools, taken, chosen, cursors)


def taken_addresses(views: SwarmViews, network: SwarmNetworkState) -> set[str]:
    return set(views.tasks.addresses(network.id)).union(
        *(service.vips.get(network.id, ()) for service in views.services),
        *(attachment.addresses for attachment in network.attachments.values()),
    )


def allocate_endpoint(draft: Draft, book: AddressBook) -> None:
    """Give the service its ports and VIPs. Raises Rejected.

    The service keeps its existing ports and VIPs. On a network that it has left, it keeps the VIP as long as one of its
    tasks is still there.
    """
    service = draft.service
    spec = service.spec
    vips = {}
    if spec.endpoint.mode == "vip":
        used = {*spec.network_ids, *(key for task in draft.tasks if task.occupies for key in task.addresses)}
        vips = {key: addresses for key, addresses in service.vips.items() if key in used}
        vips |= book.take(service.id, (key for key in spec.network_ids if key not in vips))
    draft.change(AllocateService(service_id=service.id, ports=_allocate_ports(draft.views, service), vips=vips))


def _allocate_ports(views: SwarmViews, service: ServiceState) -> tuple[PortConfig, ...]:
    requested = service.spec.endpoint.ports
    if requested == service.ports and all(port.published_port for port in requested):
        return requested
    # Requests are checked too, but a port that the leader chose may have been given away at the same time.
    check_ports(requested, ((other, other.ports) for other in views.services if other.id != service.id))
    others = [other for other in views.services if other.id != service.id and other.is_present]
    taken = {port.place for other in others for port in other.ports} | {port.place for port in requested}
    numbers = {port.protocol: iter(DYNAMIC_PORTS) for port in requested}
    previous: dict[PortConfig, list[PortConfig]] = {}
    for port in service.ports:
        if port.place not in taken:
            previous.setdefault(replace(port, published_port=0), []).append(port)
    taken |= {port.place for port in service.ports}
    ports = []
    for port in requested:
        if port.is_ingress and not port.published_port:
            free = (replace(port, published_port=number) for number in numbers[port.protocol])
            unused = (candidate for candidate in free if candidate.place not in taken)
            chosen = previous[port].pop(0) if previous.get(port) else next(unused, None)
            if chosen is None:
                raise Rejected(Reason.UNAVAILABLE, "all ports from 30000 to 32767 are already published")
            port = chosen
        ports.append(port)
    return tuple(ports)


def plan_attachments(views: SwarmViews, network: SwarmNetworkState) -> tuple[Command, ...]:
    """Return the commands that give addresses to standalone containers which are joining a swarm network.

    The commands also release the addresses of containers whose node has left the swarm or was removed.
    """
    book = AddressBook(views)
    commands: list[Command] = []
    macs = {attachment.mac_address for attachment in network.attachments.values() if attachment.addresses}
    quota = (
        _worker_quota(views, network)
        if any(_is_waiting(attachment) for attachment in network.attachments.values())
        else 0
    )
    for key, attachment in network.attachments.items():
        if len(commands) == ATTACHMENTS_AT_ONCE:
            break
        node = views.nodes.get(attachment.node_id)
        if node is None or node.message == LEFT:
            commands.append(ReleaseGuest(network_id=network.id, container_id=key, node_id=attachment.node_id))
        elif not (network.pools and _is_waiting(attachment)):
            continue
        elif not node.peer and quota <= 0:
            error = f"network {network.name}: its remaining addresses are reserved for services"
            commands.append(AllocateGuest(network_id=network.id, container_id=key, error=error))
        else:
            try:
                if attachment.mac_address:
                    _check_mac_address(network, attachment, macs)
                addresses = book.take(key, [network.id], attachment.wanted)[network.id]
                macs.add(attachment.mac_address)
                quota -= 1
                commands.append(AllocateGuest(network_id=network.id, container_id=key, addresses=addresses))
            except AddressPending:
                continue
            except Rejected as error:
                commands.append(AllocateGuest(network_id=network.id, container_id=key, error=error.message))
    return tuple(commands)


def _is_waiting(attachment: ContainerAttachment) -> bool:
    return not (attachment.addresses or attachment.error)


def _worker_quota(views: SwarmViews, network: SwarmNetworkState) -> int:
    """Return how many more attachments of workers may get addresses on a network."""
    managers = {node.id for node in views.nodes if node.peer}
    allocated = sum(
        bool(attachment.addresses) and attachment.node_id not in managers for attachment in network.attachments.values()
    )
    taken = taken_addresses(views, network)
    taken.update(address for pool in network.pools for address in (pool.gateway, *pool.auxiliary.values()) if address)
    free_by_family = [
        sum(map(capacity, pools)) - sum((":" in address) == is_ipv6 for address in taken)
        for is_ipv6, pools in by_family(network.pools)
    ]
    available = allocated + min(free_by_family, default=0)
    return available - available // (ATTACHMENTS_PER_FREE_ADDRESS + 1) - allocated


def _check_mac_address(network: SwarmNetworkState, attachment: ContainerAttachment, taken: set[str]) -> None:
    """Raise Rejected if an attachment would get the frames of another container, present or future.

    To VXLAN, all zeros means every unknown address.
    """
    mac = attachment.mac_address
    subject = f"network {network.name}: MAC address {mac}"
    packed = bytes.fromhex(parse_mac_address(mac).replace(":", ""))
    owner = str(ipaddress.IPv4Address(packed[2:]))
    if mac != packed.hex(":") or not any(packed):
        raise Rejected(Reason.INVALID, f"{subject} is invalid")
    if mac in taken:
        raise Rejected(Reason.FORBIDDEN, f"{subject} is already in use")
    if mac == mac_address(owner, b"") and pool_of(network.pools, owner) and owner not in attachment.wanted[:1]:
        raise Rejected(Reason.FORBIDDEN, f"{subject} is reserved for the container with the address {owner}")


def plan_withdrawals(views: SwarmViews, network: SwarmNetworkState) -> tuple[Command, ...]:
    """Return the commands that mark unneeded addresses as withdrawn, so that they are released to the IPAM plugin."""
    surplus = PluginAddresses(views, network).surplus(taken_addresses(views, network))
    return tuple(WithdrawGrant(network_id=network.id, grant=grant) for grant in surplus[:STEP_COMMANDS])


def plan_numbers(views: SwarmViews, now: int) -> tuple[Command, ...]:
    """Give each new node the lowest free node number. The routing mesh identifies nodes by these numbers."""
    taken = {node.number for node in views.nodes}
    free = (number for number in itertools.count(1) if number not in taken)
    return tuple(NumberNode(node_id=node.id, at=now, number=next(free)) for node in views.nodes if not node.number)
