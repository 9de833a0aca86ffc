"""Addresses from an IPAM plugin, on a network that spans nodes: which are needed, and which no longer.

A planner cannot call a plugin. So the leader first gets a grant for each task, service and guest that waits, and the
allocator hands out only those. A planner withdraws a grant before its release. Plans follow each other, so none can
hand out an address that is being released.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from engine.aggregates.network.grants import GrantsState
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.task import TaskStatus
from engine.aggregates.values.network.grants import Grant
from engine.aggregates.values.network.subnet import Pool, by_family
from engine.errors import Reason, Rejected
from engine.projections.swarm.views import ClusterViews


class AddressPending(Rejected):
    """The plugin has not given this address yet."""


class Demand(NamedTuple):
    """One address. owner: the id of a task, service or guest. pools: of one family. wanted: a user's choice, or ""."""

    owner: str
    pools: Sequence[Pool]
    wanted: str

    @property
    def subnets(self) -> str:
        return ", ".join(each.subnet for each in self.pools)


def demands_of(owner: str, network: SwarmNetworkState, wanted: Sequence[str]) -> Iterator[Demand]:
    """Yield one for each family of the network."""
    for six, pools in by_family(network.pools):
        yield Demand(owner, pools, next((address for address in wanted if (":" in address) == six), ""))


class PluginAddresses:
    """The grants of one network. Valid until the next event."""

    def __init__(self, views: ClusterViews, network: SwarmNetworkState) -> None:
        self._views = views
        self._network = network
        self._ledger = views.grants.get(network.id) or GrantsState(network_id=network.id)
        withdrawn = set(self._ledger.withdrawn)
        self._usable = [each for each in self._ledger.held if each.owner and each not in withdrawn]
        self._by_owner = {(each.owner, ":" in each.subnet): each for each in self._usable}

    def granted(self, demand: Demand) -> str:
        """Return the address. Raises AddressPending."""
        if grant := self._grant(demand):
            return grant.address
        network, error = self._network, self._ledger.error
        words = f"network {network.name}: waiting for an address from plugin {network.ipam_plugin}"
        raise AddressPending(Reason.UNAVAILABLE, f"{words}: {error}" if error else words)

    def unmet(self) -> list[Demand]:
        return [demand for demand in self._demands() if self._grant(demand) is None]

    def surplus(self, taken: Collection[str]) -> list[Grant]:
        """Return the grants that are neither used nor awaited. taken: the addresses in use."""
        awaited = set(map(self._grant, self._demands()))
        return [each for each in self._usable if each.address not in taken and each not in awaited]

    def _grant(self, demand: Demand) -> Grant | None:
        grant = self._by_owner.get((demand.owner, ":" in demand.pools[0].subnet))
        if grant is None or not demand.wanted:
            return grant
        try:
            return grant if str(ipaddress.ip_address(demand.wanted)) == grant.address else None
        except ValueError:
            return None

    def _demands(self) -> Iterator[Demand]:
        for owner, wanted in self._waiting():
            yield from demands_of(owner, self._network, wanted)

    def _waiting(self) -> Iterator[tuple[str, Sequence[str]]]:
        network = self._network
        yield from ((key, it.wanted) for key, it in network.guests.items() if not (it.addresses or it.error))
        for service in (each for each in self._views.services if each.is_present):
            revisions = {key for key, each in service.revisions.items() if network.id in each.spec.network_ids}
            if service.version in revisions and service.spec.endpoint.mode == "vip" and network.id not in service.vips:
                yield service.id, ()
            for task in self._views.tasks.of(service.id) if revisions else ():
                if task.status is TaskStatus.PENDING and task.is_wanted and task.revision in revisions:
                    yield task.id, ()
