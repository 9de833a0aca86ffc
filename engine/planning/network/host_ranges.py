"""Chooses a subnet for a network that overlaps as little as possible with the host's routes and name servers. Pure."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import Self

import msgspec

from engine.aggregates.values.network.interfaces import HostRoute
from engine.aggregates.values.network.subnet import AddressPool, choose_subnet, overlap
from engine.lib.errors import Rejected

_NAMED_MAX = 5
_HOME_NETWORKS = "192.168.0.0/16"
"""The last of the default pools. Most small sites use it, also behind routers that the host has no route for."""


class HostRanges(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses that are in use outside the engine's networks.

    Attributes:
        reserved: The ranges that no automatic subnet overlaps, each with its description for an error message.
        routed: Groups of ranges, the most important first. A group is ignored if it leaves no subnet free.
    """

    reserved: Mapping[str, str] = {}
    routed: tuple[tuple[str, ...], ...] = ()

    @classmethod
    def of(cls, routes: Sequence[HostRoute], name_servers: Iterable[str] = (), earlier: Iterable[str] = ()) -> Self:
        """Sort the host's routes and name servers into ranges that a subnet must avoid, and ranges that it should.

        Args:
            routes: The host's present routes.
            name_servers: The addresses of the host's name servers.
            earlier: The destinations of routes that may come back, such as those of a VPN that is down.
        """
        reserved = {address: f"the name server {address}" for address in name_servers}
        for route in routes:
            if route.is_reserved:
                reserved[route.destination] = f"the route to {route.destination} on {route.interface}"
        present = {route.destination for route in routes}
        gone = set(earlier) - present
        return cls(reserved=reserved, routed=(*_narrowest_first(present - reserved.keys()), *_narrowest_first(gone)))


def _narrowest_first(destinations: Iterable[str]) -> Iterator[tuple[str, ...]]:
    """Group by prefix length. The narrower a route is, the more likely its addresses are in use."""

    def prefix_length(destination: str) -> int:
        return int(destination.partition("/")[2])

    for _, group in groupby(sorted(destinations, key=prefix_length, reverse=True), prefix_length):
        yield tuple(sorted(group))


def free_subnet(
    pools: Sequence[AddressPool],
    networks: Sequence[str],
    host: HostRanges,
    *,
    size: int = 0,
    avoided: Sequence[str] = (),
) -> str:
    """Return the first free subnet in the pools that does not overlap a route of the host.

    If there is none, the subnet may overlap routes: first those that are down at present, and wide ones rather than
    narrow ones.

    Args:
        pools: Where to search.
        networks: The subnets of the other networks.
        host: The address ranges of the host's routes and name servers.
        size: A prefix length that replaces the pools' own, or 0.
        avoided: Subnets to avoid if possible, most important first. Overlapping one of them is still preferred to
            overlapping a route, or to moving into 192.168.0.0/16, which home networks use.

    Raises:
        Rejected: INVALID if no subnet is free.
    """
    taken = [*networks, *host.reserved]
    try:
        subnet = choose_subnet(taken, pools, size=size)
    except Rejected as error:
        choose_subnet(networks, pools, size=size)  # Raises the plain error if the host's ranges are not the cause.
        raise Rejected(error.reason, f"{error.message}: {_obstacles(pools, host)}") from error

    def avoid(groups: Iterable[Sequence[str]]) -> None:
        nonlocal subnet
        for group in groups:
            with suppress(Rejected):
                if any(overlap(subnet, other) for other in group):
                    subnet = choose_subnet((*taken, *group), pools, size=size)
                taken.extend(group)

    avoid(host.routed)
    if not overlap(subnet, _HOME_NETWORKS):
        taken.append(_HOME_NETWORKS)
    avoid(_halvings(avoided))
    return subnet


def _halvings(subnets: Sequence[str]) -> Iterator[Sequence[str]]:
    while subnets:
        yield subnets
        subnets = subnets[: len(subnets) // 2]


def _obstacles(pools: Sequence[AddressPool], host: HostRanges) -> str:
    names = [name for cidr, name in host.reserved.items() if any(overlap(cidr, pool.base) for pool in pools)]
    if len(names) > _NAMED_MAX:
        names[_NAMED_MAX:] = [f"{len(names) - _NAMED_MAX} more"]
    return f"the unused subnets overlap {', '.join(names)}; specify a subnet, or configure other address pools"
