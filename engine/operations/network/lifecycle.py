"""Creates, finds, lists and removes networks: those of this node, and on a manager also those of the swarm.

Subnets must not overlap. The event log checks rules for one network at a time, so it cannot enforce that. Therefore one
lock is held from choosing a local network's subnet until that network is recorded. The same lock ensures that a
configuration network (`--config-only`) is not removed while another local network starts to use it.
"""

from collections.abc import Callable
from contextlib import nullcontext
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import NETWORK
from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.aggregates.network.network import CreateNetwork, NetworkState, NetworkStatus, RemoveNetwork
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.ids import NetworkID
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.sizes import check_name_length
from engine.eventlog.network_secrets import encrypt_settings
from engine.eventlog.store import StateStore
from engine.lib.errors import AmbiguousPrefixError, DriverError, ErrorKind, Reason, Rejected
from engine.operations.dry_runs import DryRuns
from engine.operations.filters import Filters, NameMatcher
from engine.operations.prune import PRUNE_FILTERS, PruneFilter, is_dry_run, record_prune, single_prune
from engine.operations.swarm.access import SwarmAccess
from engine.planning.claims import Claims, Deleter
from engine.planning.network.create import is_for_swarm
from engine.planning.network.requests import CreateNetworkBody, NetworkOrigin
from engine.planning.undo import keeping
from engine.reactors.network.planning import NetworkPlanning
from engine.reactors.retention import RetentionPolicy

if TYPE_CHECKING:
    from engine.operations.swarm.networks import SwarmNetworks
    from engine.planning.swarm.assignment.items import Assigned

LIST_FILTERS = frozenset({"dangling", "driver", "id", "label", "name", "scope", "type"})
SETTLE_DEADLINE_S = 60.0
"""A bridge is created in milliseconds. If it takes longer than this, the request fails."""


class NetworkOperations:
    """The life cycle of networks. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        swarm: SwarmAccess,
        planning: NetworkPlanning,
        retention: RetentionPolicy,
        dry_runs: DryRuns,
    ) -> None:
        self._store = store
        self._retention = retention
        self._dry_runs = dry_runs
        self._swarm = swarm
        self._planning = planning
        self.subnet_lock = planning.subnet_lock
        self._prune_lock = trio.Lock()

    async def swarm_networks(self) -> SwarmNetworks | None:
        """Return the swarm's networks if this node is a manager."""
        return await self._swarm.networks() if self._swarm.status.manages else None

    def assignments(self) -> Assigned | None:
        """Return what the swarm's managers have assigned to this node, which includes its swarm networks.

        Return None if the node does not take part in a swarm.
        """
        return self._swarm.membership.assignments if self._swarm.status.node_id else None

    # -- create --------------------------------------------------------------------------------------------------------

    async def create(self, body: CreateNetworkBody, cause: Cause) -> NetworkID:
        """Create a network, and return its id when it can be used."""
        check_name_length("network", body.name)
        available = await self._planning.available(body.driver, "", body.options)
        driver = available.drivers.get(body.driver)
        spans_nodes = driver is not None and driver.spans_nodes and not body.config_only
        if spans_nodes or is_for_swarm(body):
            return await (await self._swarm.networks()).create(body, cause)
        self._store.docker_import.check_free([ObjectRef.network(body.name)])
        if self._is_name_of_swarm_network(body.name):
            raise Rejected(Reason.CONFLICT, f"network with name {body.name} already exists")
        return await self.create_local(body, cause)

    def _is_name_of_swarm_network(self, name: str) -> bool:
        """Only a manager knows that. It asks no other, because a local network must not need a majority."""
        networks = self._swarm.membership.manager.views.networks if self._swarm.status.manages else ()
        return any(network.name == name for network in networks)

    async def create_local(
        self, body: CreateNetworkBody, cause: Cause, origin: NetworkOrigin | None = None
    ) -> NetworkID:
        """Create a network that exists on this node only, and return its id when it can be used.

        `origin` is given for a network that is imported from Docker, so that it keeps its id and creation time.
        """
        store = self._store
        planner = await self._planning.planner()
        planner.check(body)
        merged = planner.configured(body)
        available = await self._planning.available(merged.driver, merged.ipam_driver, merged.options)
        network_id = NetworkID(store.entropy.hex_id() if origin is None else origin.network_id)
        async with self.subnet_lock:
            settings = await encrypt_settings(store.vault, store.entropy, planner.settings(body, available))
            create = CreateNetwork(network_id=network_id, at=store.clock.now_ns(), settings=settings)
            if origin is not None:
                create = await self._imported(create, origin)
            # The next choice must see this network, even if its client has disconnected.
            with trio.CancelScope(shield=True):
                reserve = ReserveName(kind=NameKind.NETWORK, name=settings.name, owner=network_id)
                await store.log.execute(reserve, create, cause=cause)
        state = await self._wait_for(network_id, lambda state: state.settled, f"network {settings.name}")
        if state.status is NetworkStatus.FAILED:
            kind = ErrorKind(state.fault) if state.fault else ErrorKind.SYSTEM
            raise DriverError("create network", state.error, kind=kind)
        return network_id

    async def _imported(self, create: CreateNetwork, origin: NetworkOrigin) -> CreateNetwork:
        """Add the origin. An earlier migration may have imported the same network, whose stream then begins anew."""
        if self._store.views.networks.get(create.network_id) is not None:
            raise Rejected(Reason.CONFLICT, f"network with id {create.network_id} already exists")
        earlier = await self._store.log.load(NETWORK, create.network_id)
        settings = replace(create.settings, has_automatic_subnets=origin.has_automatic_subnets)
        return replace(create, at=origin.created_at, settings=settings, restored=earlier.settled)

    async def _wait_for(
        self, network_id: NetworkID, predicate: Callable[[NetworkState], object], error_prefix: str
    ) -> NetworkState:
        with trio.move_on_after(SETTLE_DEADLINE_S):
            return await self._store.pump.until(NETWORK, network_id, predicate)
        raise DriverError("network", f"{error_prefix}: the change was not applied within {SETTLE_DEADLINE_S:.0f} s")

    # -- find, list ----------------------------------------------------------------------------------------------------

    def find_local(self, reference: str) -> NetworkState:
        """Find a network of this node by its id, its name, or a unique prefix of its id."""
        networks = self._store.views.networks
        try:
            return networks.find(reference)
        except AmbiguousPrefixError as error:
            count = sum(state.network_id.startswith(reference) for state in networks)
            message = f"network {reference} is ambiguous ({count} matches found based on ID prefix)"
            raise AmbiguousPrefixError(Reason.INVALID, message) from error

    async def find(self, reference: str, scope: str = "") -> NetworkState:
        """Find a network by its id, its name, or a prefix of its id. `scope` is "local", "swarm", or "" for either.

        On a manager, the order is: a local network with exactly this name or id, then the swarm's networks, and last a
        local network whose id has this prefix.
        """
        networks = self._store.views.networks
        local = networks.get(reference) or networks.named(reference)
        is_local = scope == "local" or (scope != "swarm" and local is not None and not local.settings.of_swarm)
        swarm = None if is_local else await self.swarm_networks()
        if swarm is not None:
            try:
                return swarm.find(reference)
            except Rejected as error:
                if error.reason is not Reason.NOT_FOUND or local is not None:
                    raise
        state = self.find_local(reference)
        if scope not in ("", state.settings.scope):
            raise Rejected(Reason.NOT_FOUND, f"network {reference} not found")
        return state

    async def select(self, filters: Filters) -> list[NetworkState]:
        """Return the networks that match the filters. The values of `name` and `id` may be regular expressions."""
        filters.validate(LIST_FILTERS)
        for kind in filters.get("type"):
            if kind not in ("custom", "builtin"):
                raise Rejected(Reason.INVALID, "invalid value for filter 'type': must be 'builtin' or 'custom'")
        dangling = filters.boolean("dangling", default=False) if filters.get("dangling") else None
        ids = NameMatcher(filters.get("id"), "id")
        swarm = await self.swarm_networks()
        return [
            state
            for state in self._all(swarm)
            if state.status in (NetworkStatus.READY, NetworkStatus.REMOVING)
            and filters.exact("driver", state.settings.driver)
            and (not filters.get("id") or ids.matches(state.network_id))
            and filters.match_name(state.settings.name)
            and filters.exact("scope", state.settings.scope)
            and filters.exact("type", "builtin" if state.predefined else "custom")
            and filters.labels("label", state.settings.labels)
            and (dangling is None or dangling == self._is_dangling(state, swarm, self._store.claims))
        ]

    def decrypted(self, state: NetworkState) -> NetworkState:
        """Return the network with its secret options decrypted. If their key is lost, they stay hidden."""
        return replace(state, settings=state.settings.opened(self._store.vault.decrypt_if_possible))

    def _all(self, swarm: SwarmNetworks | None) -> list[NetworkState]:
        networks = self._store.views.networks
        if swarm is None:
            return list(networks)
        return [*(state for state in networks if not state.settings.of_swarm), *swarm.all()]

    def _is_dangling(self, state: NetworkState, swarm: SwarmNetworks | None, claims: Claims) -> bool:
        """Return whether a user created the network, and no container is connected to it or names it."""
        if state.settings.of_swarm:
            return swarm is not None and swarm.is_unused(state.network_id)
        if state.settings.name == GATEWAY_NETWORK and self._swarm.status.node_id:
            return False  # The swarm needs it, and an operator may have chosen its subnet.
        return not state.predefined and claims.allow(Deleter.PRUNE, (ObjectKind.NETWORK, state.network_id))

    # -- remove --------------------------------------------------------------------------------------------------------

    async def remove(
        self,
        state: NetworkState,
        cause: Cause,
        *,
        requester: Cause | None = None,
        prune_check: Callable[[], None] | None = None,
    ) -> None:
        """Remove a network; for a local one, also wait until the removal is complete.

        If a rollback removes the network, `requester` is the user's request, to which `docker undo` attributes the
        removal. A prune passes `prune_check`, which runs in the commit and raises if the network has come into use.
        Both are ignored for a swarm network.
        """
        if state.settings.of_swarm:
            await (await self._swarm.networks()).remove(state.network_id, cause)
            await self._swarm.note_removal(ObjectKind.NETWORK, state.settings.name, state.network_id, cause)
            return
        name = state.settings.name
        terms = await self._retention.terms_for(requester or cause, (ObjectKind.NETWORK, state.network_id))
        kept = keeping.network(terms, state)
        async with self.subnet_lock if state.settings.config_only else nullcontext():
            networks = self._store.views.networks
            if state.settings.config_only and any(other.settings.config_from == name for other in networks):
                message = f'error while removing network: configuration network "{name}" is in use'
                raise Rejected(Reason.FORBIDDEN, message)
            command = RemoveNetwork(network_id=state.network_id, at=self._store.clock.now_ns())
            await self._store.log.execute(*kept, command, cause=cause, check=prune_check)
        await self._wait_for(
            state.network_id,
            lambda now: now.status is not NetworkStatus.REMOVING,
            f"error while removing network: network {name}",
        )

    async def prune(self, filters: Filters, cause: Cause) -> list[str]:
        """Remove the unused networks that match the filters, and return their names."""
        filters.validate(PRUNE_FILTERS)
        with single_prune(self._prune_lock):
            selection = PruneFilter(filters, self._store.clock.now_ns())
            swarm = await self.swarm_networks()
            dry_run = is_dry_run(filters)
            claims = self._dry_runs.claims_for(cause, dry_run=dry_run)
            removed = []
            for state in self._all(swarm):
                if state.status is not NetworkStatus.READY or state.settings.config_only:
                    continue
                is_dangling = self._is_dangling(state, swarm, claims)
                if not (is_dangling and selection.matches(state.created_at, state.settings.labels)):
                    continue
                try:
                    if not dry_run:
                        check = claims.guard(Deleter.PRUNE, (ObjectKind.NETWORK, state.network_id))
                        await self.remove(state, cause, prune_check=check)
                except Rejected:
                    continue  # another request used or removed it meanwhile
                removed.append(state.settings.name)
            if not dry_run:
                await record_prune(self._store, "network", 0, cause)
            return removed
