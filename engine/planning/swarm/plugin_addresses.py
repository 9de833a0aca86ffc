"""Finds out which addresses a swarm network needs from its IPAM plugin, and which it can give back.

Planners are pure and cannot call a plugin. So the leader first requests an address (a "grant") for each waiting task,
service and attachment, and the allocator hands out only granted addresses. Before a grant is released to the plugin, a
planner marks it as withdrawn. Plans run one at a time, so none can hand out an address that is being released.
"""

import ipaddress
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from engine.aggregates.network.grants import GrantsState
from engine.aggregates.swarm.network import SwarmNetworkState
from engine.aggregates.swarm.task import TaskStatus
from engine.aggregates.values.network.grants import Grant
from engine.aggregates.values.network.subnet import Pool, by_family
from engine.lib.errors import Reason, Rejected
from engine.projections.swarm.views import SwarmViews


class AddressPending(Rejected):
    """Raised when an address is needed that the network's IPAM plugin has not provided yet."""


class Demand(NamedTuple):
    """One address that a task, a service or an attached container needs on a swarm network.

    Attributes:
        owner: The id of a task, a service or an attached container.
        pools: The pools of one address family.
        wanted: The address that a user has chosen, or "".
    """

    owner: str
    pools: Sequence[Pool]
    wanted: str

    @property
    def subnets(self) -> str:
        return ", ".join(pool.subnet for pool in self.pools)


def demands_of(owner: str, network: SwarmNetworkState, requested: Sequence[str]) -> Iterator[Demand]:
    """Yield a `Demand` for each address family of the network."""
    for is_ipv6, pools in by_family(network.pools):
        yield Demand(owner, pools, next((address for address in requested if (":" in address) == is_ipv6), ""))


class PluginAddresses:
    """The addresses that an IPAM plugin has granted for one swarm network. It is valid only until the next event."""

    def __init__(self, views: SwarmViews, network: SwarmNetworkState) -> None:
        self._views = views
        self._network = network
        self._ledger = views.grants.get(network.id) or GrantsState(network_id=network.id)
        withdrawn = set(self._ledger.withdrawn)
        self._usable = [grant for grant in self._ledger.held if grant.owner and grant not in withdrawn]
        self._by_owner = {(grant.owner, ":" in grant.subnet): grant for grant in self._usable}

    def granted(self, demand: Demand) -> str:
        """Return the address that the IPAM plugin has granted for a demand. Raises AddressPending until it has."""
        if grant := self._grant(demand):
            return grant.address
        network = self._network
        error = self._ledger.error
        message = f"network {network.name}: waiting for an address from plugin {network.ipam_plugin}"
        raise AddressPending(Reason.UNAVAILABLE, f"{message}: {error}" if error else message)

    def unmet(self) -> list[Demand]:
        return [demand for demand in self._demands() if self._grant(demand) is None]

    def surplus(self, taken: Collection[str]) -> list[Grant]:
        """Return the granted addresses that can be given back to the IPAM plugin.

        These are not in use (`taken`), and no task, service or attached container is waiting for them.
        """
        awaited = set(map(self._grant, self._demands()))
        return [grant for grant in self._usable if grant.address not in taken and grant not in awaited]

    def _grant(self, demand: Demand) -> Grant | None:
        grant = self._by_owner.get((demand.owner, ":" in demand.pools[0].subnet))
        if grant is None or not demand.wanted:
            return grant
        try:
            return grant if str(ipaddress.ip_address(demand.wanted)) == grant.address else None
        except ValueError:
            return None

    def _demands(self) -> Iterator[Demand]:
        for owner, requested in self._waiting():
            yield from demands_of(owner, self._network, requested)

    def _waiting(self) -> Iterator[tuple[str, Sequence[str]]]:
        network = self._network
        yield from (
            (key, attachment.wanted)
            for key, attachment in network.attachments.items()
            if not (attachment.addresses or attachment.error)
        )
        for service in (other for other in self._views.services if other.is_present):
            revisions = {key for key, revision in service.revisions.items() if network.id in revision.spec.network_ids}
            if service.version in revisions and service.spec.endpoint.mode == "vip" and network.id not in service.vips:
                yield service.id, ()
            for task in self._views.tasks.of(service.id) if revisions else ():
                if task.status is TaskStatus.PENDING and task.is_wanted and task.revision in revisions:
                    yield task.id, ()
