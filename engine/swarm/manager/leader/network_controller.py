"""The leader's calls of network and IPAM plugins, for networks that span nodes. Source: moby libnetwork/cnmallocator.

The views say what is due (planning/swarm/plugin_addresses.py), and each answer is a grant in the swarm's log. So a new
leader continues where the last one was. As in swarmkit, it first repeats all requests to its own plugin.
"""

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.swarm.network import AllocateGuest, AssignSwarmPools, SwarmNetworkState
from engine.aggregates.values.network.grants import Grant, GrantKind
from engine.aggregates.values.network.secrets import masked
from engine.aggregates.values.network.subnet import claim_subnet
from engine.drivers.interfaces.network_plugins import NetworkPlugins, Options
from engine.eventlog.cluster_keys import ValueCipher
from engine.eventlog.pump import log_grows
from engine.lib.concurrency.keyed_tasks import KeyedLocks, KeyedTasks
from engine.lib.errors import DriverError, Rejected
from engine.planning.swarm.networks import address_space, end_swarm_network
from engine.planning.swarm.orchestration.allocator import free_address, plan_withdrawals
from engine.planning.swarm.plugin_addresses import Demand, PluginAddresses
from engine.projections.swarm.views import SwarmViews
from engine.raft.cluster_log import ClusterLog
from engine.reactors.network.grant_ledger import GrantLedger
from engine.reactors.network.ipam_requests import Described, IpamPlugins, IpamRequests
from engine.swarm.manager.leader.leadership import Leadership

GATHER_S = 0.02
Step = Callable[[str], Awaitable[None]]


async def run_network_controller(
    plugins: NetworkPlugins, log: ClusterLog, views: SwarmViews, leadership: Leadership, cipher: ValueCipher
) -> None:
    """Wait for the first network that needs a plugin, and run a controller from then on."""
    while not (len(views.grants) or any(network.has_global_plugins for network in views.networks)):
        await log_grows(log.application.pump, log.application.position, "swarm_network")
    await NetworkController(plugins, log, views, leadership, cipher).run()


class NetworkController:
    """Gets pools and addresses from plugins during one term.

    Its steps take the id of a network, and raise DriverError or Rejected.
    """

    def __init__(
        self, plugins: NetworkPlugins, log: ClusterLog, views: SwarmViews, leadership: Leadership, cipher: ValueCipher
    ) -> None:
        self._log = log
        self._views = views
        self._leadership = leadership
        self._cipher = cipher
        self._plugins = plugins
        self._ledger = GrantLedger(plugins, self._log.application, self._execute)
        self._locks = KeyedLocks()
        self._ipams = IpamPlugins(self._ledger, self._views.grants.keys(), self._describe, is_global=True)

    async def run(self) -> None:
        """Run until the leader's term ends."""
        views = self._views
        log = self._log.application
        for network in views.networks:  # An old log may have this call without its grant.
            if network.settings.driver_record.is_plugin and not network.awaits_plugins:
                await self._ledger.record(network.id, _allocation(network))
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            while True:
                after = log.position
                waiting = (network.id for network in views.networks if network.awaits_plugins)
                for network_id in sorted({*views.grants.keys(), *waiting}):
                    # Each step has its own task, so that the delays after the failures of one hold up no other.
                    for step in self._due_steps(network_id):
                        tasks.start(
                            (step.__name__, network_id), partial(self._run_step, step, network_id), lambda: True
                        )
                await trio.sleep(GATHER_S)
                await log_grows(log.pump, after)

    def _due_steps(self, network_id: str) -> list[Step]:
        network = self._views.networks.get(network_id)
        ledger = self._ledger.of(network_id)
        if network is None:
            return [self._catch_up]
        if network.awaits_plugins:
            return [self._create]
        is_for_attachment = {demand.owner in network.attachments for demand in self._unmet_demands(network)}
        due = {
            self._catch_up: ledger.withdrawn or ledger.asked or self._ipams.awaits_replay(network_id),
            self._serve_attachment: True in is_for_attachment,
            self._serve_service: False in is_for_attachment,
        }
        return [step for step, is_due in due.items() if is_due]

    def _unmet_demands(self, network: SwarmNetworkState) -> list[Demand]:
        # A chosen address waits for the planner, because its last owner may just have left.
        unmet = PluginAddresses(self._views, network).unmet() if network.ipam_plugin else []
        if any(demand.wanted for demand in unmet) and plan_withdrawals(self._views, network):
            return [demand for demand in unmet if not demand.wanted]
        return unmet

    async def _run_step(self, step: Step, network_id: str) -> None:
        """Run a step if it is still due. Raises DriverError, and is then repeated."""
        async with self._locks.hold(network_id):
            await self._log.read_index()  # A leader that was replaced learns it here.
            if self._log.node.may_decide and step in self._due_steps(network_id):
                try:
                    await step(network_id)
                except (DriverError, Rejected) as error:
                    raise DriverError("allocate addresses", error.message, retriable=True) from error

    async def _catch_up(self, network_id: str) -> None:
        """Bring the plugins in line with the log: replay, settle a lost answer, and release what is due."""
        network = self._views.networks.get(network_id)
        if network is not None and self._ipams.awaits_replay(network_id):
            await self._ipams.caught_up(network.ipam_plugin)
        await self._ledger.settle(network_id)
        ledger = self._ledger.of(network_id)
        await self._ledger.release(
            network_id, ledger.held if network is None or network.awaits_plugins else ledger.withdrawn
        )

    async def _create(self, network_id: str) -> None:
        # A network whose plugin fails is removed, and its creator gets the reason.
        network = self._views.networks.find(network_id)
        try:
            await self._catch_up(network_id)  # What an interrupted attempt has taken.
            for ledger in self._views.grants:  # The user may want the subnet of a network that was just removed.
                is_removed = self._views.networks.get(ledger.network_id) is None
                if is_removed and any(
                    grant.plugin in (network.ipam_plugin, network.settings.driver) for grant in ledger.held
                ):
                    await self._run_step(self._catch_up, ledger.network_id)
            outcome: tuple[Command, ...] = (await self._allocate(network),)
        except (DriverError, Rejected) as error:
            outcome = end_swarm_network(network, error.message)
        await self._execute(f"swarm_network:{network_id}", *outcome)

    async def _allocate(self, network: SwarmNetworkState) -> AssignSwarmPools:
        settings = network.settings.opened(self._cipher.decrypt)
        pools = network.settings.pools
        if network.ipam_plugin:
            ipam = await self._ipams.caught_up(network.ipam_plugin)
            space = address_space(self._views)
            requests = IpamRequests(self._ledger, ipam, network.id, settings)
            pools = await requests.pools(lambda: (*space.networks, *space.host.reserved))
            for pool in pools:  # No other network is created meanwhile: see `unique_names`.
                claim_subnet(pool.subnet, address_space(self._views).networks)
        options: Options = {}
        if settings.driver_record.is_plugin:
            async with self._ledger.taking(network.id, _allocation(network)):
                options = await self._plugins.allocate_network(settings.driver, network.id, pools, settings.options)
        _, secrets = replace(settings, options={**settings.options, **options}).split_secrets()  # Drivers echo options.
        encrypted = self._cipher.encrypt(secrets) if secrets else None
        return AssignSwarmPools(network_id=network.id, pools=pools, options=masked(options), secrets=encrypted)

    async def _serve_service(self, network_id: str) -> None:
        network = self._views.networks.find(network_id)
        await self._grant(
            network, next(demand for demand in self._unmet_demands(network) if demand.owner not in network.attachments)
        )

    async def _serve_attachment(self, network_id: str) -> None:
        # A user waits for an attachment's address, so a failure is final.
        network = self._views.networks.find(network_id)
        demand = next(unmet for unmet in self._unmet_demands(network) if unmet.owner in network.attachments)
        try:
            await self._grant(network, demand)
        except (DriverError, Rejected) as error:
            message = f"network {network.name} ({demand.subnets}): {error.message}"
            refusal = AllocateGuest(network_id=network.id, container_id=demand.owner, error=message)
            await self._execute(f"swarm_network:{network_id}", refusal)

    async def _grant(self, network: SwarmNetworkState, demand: Demand) -> None:
        await self._catch_up(network.id)
        ipam = await self._ipams.caught_up(network.ipam_plugin)
        requests = IpamRequests(self._ledger, ipam, network.id, network.settings.opened(self._cipher.decrypt))
        granted = {grant.address for grant in self._ledger.of(network.id).held}
        check = partial(free_address, demand.pools, granted, cursors={})
        pools = [check(demand.wanted)[0]] if demand.wanted else demand.pools
        await requests.address(demand.owner, pools, demand.wanted, {}, check)

    def _describe(self, network_id: str) -> Described | None:
        network = self._views.networks.get(network_id)
        if network is None or not network.ipam_plugin:
            return None
        return network.settings.opened(self._cipher.decrypt), {}

    async def _execute(self, correlation: str, *commands: Command) -> None:
        with contextlib.suppress(Rejected):  # The network was removed meanwhile.
            await self._leadership.execute(*commands, correlation=correlation)


def _allocation(network: SwarmNetworkState) -> Grant:
    return Grant(plugin=network.settings.driver, kind=GrantKind.ALLOCATION)
