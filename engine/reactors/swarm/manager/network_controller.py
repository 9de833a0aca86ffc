"""The leader's calls of network and IPAM plugins, for networks that span nodes. Source: moby libnetwork/cnmallocator.

The views say what is due (planning/swarm/plugin_addresses.py), and each answer is a grant in the cluster's log. So
a new leader continues where the last one was. As in swarmkit, it first repeats all requests to its own plugin.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.network import AllocateGuest, AssignSwarmPools, SwarmNetworkState
from engine.aggregates.values.network.grants import Grant, GrantKind
from engine.aggregates.values.network.secrets import masked
from engine.aggregates.values.network.subnet import claim_subnet
from engine.concurrency.keyed_tasks import KeyedTasks, Turns
from engine.drivers.interfaces.network_plugins import NetworkPlugins, Options
from engine.errors import DriverError, Rejected
from engine.eventlog.pump import log_grows
from engine.operations.network.grant_ledger import GrantLedger
from engine.operations.network.ipam_requests import Described, IpamPlugins, IpamRequests
from engine.planning.swarm.networks import address_space, end_swarm_network
from engine.planning.swarm.orchestration.allocator import free_address, plan_withdrawals
from engine.planning.swarm.plugin_addresses import Demand, PluginAddresses

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager

GATHER_S = 0.02
Step = Callable[[str], Awaitable[None]]


class NetworkController:
    """For one term. Its steps take the id of a network, and raise DriverError or Rejected."""

    def __init__(self, manager: Manager, plugins: NetworkPlugins) -> None:
        self._manager = manager
        self._views = manager.views
        self._plugins = plugins
        self._ledger = GrantLedger(plugins, manager.log.application, self._execute)
        self._turns = Turns()
        self._ipams = IpamPlugins(self._ledger, self._views.grants.keys(), self._describe, is_global=True)

    async def run(self) -> None:
        """Until cancelled, which is when the leader's term ends."""
        views, log = self._views, self._manager.log.application
        for network in views.networks:  # Earlier versions made this call without a grant.
            if network.settings.driver_record.is_plugin and not network.awaits_plugins:
                await self._ledger.record(network.id, _allocation(network))
        async with trio.open_nursery() as nursery:
            works = KeyedTasks(nursery)
            while True:
                after = log.position
                for key in sorted({*views.grants.keys(), *(each.id for each in views.networks if each.awaits_plugins)}):
                    # Each step has its own task, so that the delays after the failures of one hold up no other.
                    for step in self._due(key):
                        works.begin((step.__name__, key), partial(self._make, step, key), lambda: True)
                await trio.sleep(GATHER_S)
                await log_grows(log.pump, after)

    def _due(self, key: str) -> list[Step]:
        network, ledger = self._views.networks.get(key), self._ledger.of(key)
        if network is None:
            return [self._catch_up]
        if network.awaits_plugins:
            return [self._create]
        for_guests = {demand.owner in network.guests for demand in self._unmet(network)}
        due = {
            self._catch_up: ledger.withdrawn or ledger.asked or self._ipams.awaits_replay(key),
            self._serve_guest: True in for_guests,
            self._serve_service: False in for_guests,
        }
        return [step for step, is_due in due.items() if is_due]

    def _unmet(self, network: SwarmNetworkState) -> list[Demand]:
        """A chosen address waits for the planner, because its last owner may just have left."""
        unmet = PluginAddresses(self._views, network).unmet() if network.ipam_plugin else []
        if any(each.wanted for each in unmet) and plan_withdrawals(self._views, network):
            return [each for each in unmet if not each.wanted]
        return unmet

    async def _make(self, step: Step, key: str) -> None:
        """Raises DriverError, and is then repeated."""
        async with self._turns.turn(key):
            await self._manager.log.read_index()  # A leader that was replaced learns it here.
            if self._manager.log.node.may_decide and step in self._due(key):
                try:
                    await step(key)
                except (DriverError, Rejected) as error:
                    raise DriverError("allocate addresses", error.message, retriable=True) from error

    async def _catch_up(self, key: str) -> None:
        """Bring the plugins in line with the log: replay, settle a lost answer, and release what is due."""
        network = self._views.networks.get(key)
        if network is not None and self._ipams.awaits_replay(key):
            await self._ipams.caught_up(network.ipam_plugin)
        await self._ledger.settle(key)
        ledger = self._ledger.of(key)
        await self._ledger.release(key, ledger.held if network is None or network.awaits_plugins else ledger.withdrawn)

    async def _create(self, key: str) -> None:
        """A network whose plugin fails is removed, and its creator gets the reason."""
        network = self._views.networks.find(key)
        try:
            await self._catch_up(key)  # What an interrupted attempt has taken.
            for ledger in self._views.grants:  # The user may want the subnet of a network that was just removed.
                is_removed = self._views.networks.get(ledger.network_id) is None
                if is_removed and any(
                    each.plugin in (network.ipam_plugin, network.settings.driver) for each in ledger.held
                ):
                    await self._make(self._catch_up, ledger.network_id)
            outcome: tuple[Command, ...] = (await self._ask_plugins(network),)
        except (DriverError, Rejected) as error:
            outcome = end_swarm_network(network, error.message)
        await self._execute(f"swarm_network:{key}", *outcome)

    async def _ask_plugins(self, network: SwarmNetworkState) -> AssignSwarmPools:
        settings, pools = network.settings.opened(self._manager.open), network.settings.pools
        if network.ipam_plugin:
            ipam, space = await self._ipams.caught_up(network.ipam_plugin), address_space(self._views)
            requests = IpamRequests(self._ledger, ipam, network.id, settings)
            pools = await requests.pools(lambda: (*space.networks, *space.host_routes))
            for pool in pools:  # No other network is created meanwhile: see `unique_names`.
                claim_subnet(pool.subnet, address_space(self._views).networks)
        options: Options = {}
        if settings.driver_record.is_plugin:
            async with self._ledger.taking(network.id, _allocation(network)):
                options = await self._plugins.allocate_network(settings.driver, network.id, pools, settings.options)
        _, secrets = replace(settings, options={**settings.options, **options}).split_secrets()  # Drivers echo options.
        sealed = self._manager.seal(secrets) if secrets else None
        return AssignSwarmPools(network_id=network.id, pools=pools, options=masked(options), secrets=sealed)

    async def _serve_service(self, key: str) -> None:
        network = self._views.networks.find(key)
        await self._grant(network, next(each for each in self._unmet(network) if each.owner not in network.guests))

    async def _serve_guest(self, key: str) -> None:
        """A user waits for a guest's address, so a failure is final."""
        network = self._views.networks.find(key)
        demand = next(each for each in self._unmet(network) if each.owner in network.guests)
        try:
            await self._grant(network, demand)
        except (DriverError, Rejected) as error:
            words = f"network {network.name} ({demand.subnets}): {error.message}"
            refusal = AllocateGuest(network_id=network.id, container_id=demand.owner, error=words)
            await self._execute(f"swarm_network:{key}", refusal)

    async def _grant(self, network: SwarmNetworkState, demand: Demand) -> None:
        await self._catch_up(network.id)
        ipam = await self._ipams.caught_up(network.ipam_plugin)
        requests = IpamRequests(self._ledger, ipam, network.id, network.settings.opened(self._manager.open))
        held = {each.address for each in self._ledger.of(network.id).held}
        check = partial(free_address, demand.pools, held, cursors={})
        pools = [check(demand.wanted)[0]] if demand.wanted else demand.pools
        await requests.address(demand.owner, pools, demand.wanted, {}, check)

    def _describe(self, key: str) -> Described | None:
        network = self._views.networks.get(key)
        if network is None or not network.ipam_plugin:
            return None
        return network.settings.opened(self._manager.open), {}

    async def _execute(self, correlation: str, *commands: Command) -> None:
        with contextlib.suppress(Rejected):  # The network was removed meanwhile.
            await self._manager.duties.execute(*commands, correlation=correlation)


def _allocation(network: SwarmNetworkState) -> Grant:
    return Grant(plugin=network.settings.driver, kind=GrantKind.ALLOCATION)
