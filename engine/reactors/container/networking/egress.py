"""Enforces egress allow-lists, which limit where containers and build steps may connect to.

Connection attempts that a container's list refuses or only observes are counted, and recorded in the event log.
"""

from collections.abc import Sequence

import trio
from msgspec.structs import replace

from engine.aggregates.container.commands import ReportEgress
from engine.aggregates.container.egress_rules import check_egress, check_egress_network
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.network.egress import egress_policy, parse_policy
from engine.drivers.interfaces.egress import EgressFilter
from engine.drivers.interfaces.network import Join
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.reactors.container.networking.dns_names import DnsNames

COUNT_INTERVAL_S = 5.0


class Egress:
    """Enforces egress allow-lists, which limit a container's outgoing connections."""

    def __init__(self, store: StateStore, facts: RuleFacts, egress_filter: EgressFilter) -> None:
        self._store = store
        self._filter = egress_filter
        self._facts = facts
        self._restricted: set[ContainerID] = set()
        self._is_needed = trio.Event()

    def check(self, host: HostConfig) -> None:
        """Raise Rejected if a container has an egress allow-list that this engine cannot enforce.

        The check also covers a container that shares a namespace with one that has such a list.

        This is checked at each start, because the engine's options may have changed since the container was created.
        """
        store = self._store
        facts = self._facts
        check_egress(
            host, lambda other: store.container(other).host, obstacle=facts.egress_obstacle, remapped=facts.remapped
        )

    async def restrict(self, state: ContainerState, joins: Sequence[Join]) -> None:
        """Install a container's egress allow-list for the network connections in `joins`, if it has such a list.

        Call this before the container is connected. Raises Rejected and DriverError.
        """
        policy = egress_policy(state.host)
        if policy is None or not joins:
            return
        for join in joins:
            check_egress_network(state.host, join.network.name, join.network.driver)
        self._restricted.add(state.container_id)
        self._is_needed.set()
        await self._filter.restrict(state.container_id, replace(policy, is_revised=state.is_egress_revised), joins)

    async def revise(self, state: ContainerState, entries: str, names: DnsNames) -> None:
        """Replace the egress allow-list of a running container with `entries`, in the firewall and the DNS server.

        Idempotent. Raises DriverError.
        """
        policy = replace(parse_policy((entries,)), is_revised=True)
        await self._record(state, final=True)
        await self._filter.revise(state.container_id, policy)
        await names.serve_running(state)
        await names.settle()
        # Until now, the resolver could open the addresses of names in the former list.
        await self._filter.revise(state.container_id, policy)

    async def leave(self, state: ContainerState, joins: Sequence[Join]) -> None:
        """Remove the endpoints that a running container was disconnected from (`joins`) from its egress filter."""
        if state.container_id in self._restricted:
            await self._filter.leave(state.container_id, joins)

    async def finish(self, state: ContainerState) -> None:
        """Record the final counts of a stopped container's outgoing connection attempts, and remove its egress rules.

        This does nothing for a container without an egress allow-list. Idempotent. Raises DriverError.
        """
        if egress_policy(state.host) is not None:
            self._restricted.discard(state.container_id)
            if state.alive:
                await self._record(state, final=True)
            await self._filter.release(state.container_id)

    async def record_periodically(self) -> None:
        """Read the egress counters of containers with an allow-list every few seconds, forever.

        They are recorded in the event log when there is a new target, or when their total has doubled.
        """
        bulkhead = Bulkhead("egress")
        while True:
            while not self._restricted:
                self._is_needed = trio.Event()
                await self._is_needed.wait()
            await trio.sleep(COUNT_INTERVAL_S)
            for container_id in list(self._restricted):
                state = self._store.container(container_id)
                if state.alive and state.updating is None:  # During a change, counts may belong to either list.
                    with bulkhead.contain():
                        await self._record(state, final=False)

    async def _record(self, state: ContainerState, *, final: bool) -> None:
        policy = egress_policy(state.host)
        assert policy is not None, "the container is restricted"
        if attempts := await self._filter.attempts(state.container_id, policy):
            report = ReportEgress(container_id=state.container_id, run=state.run, attempts=attempts, final=final)
            await self._store.report("egress", f"egress:{state.container_id}:{state.run}", report)
