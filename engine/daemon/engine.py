"""Creates an engine from given drivers, starts its parts in order, and stops them in reverse order.

Every start is a recovery: the log is opened, projections are brought up to date, the drivers are asked what exists, and
differences are repaired. Only then can requests be served. Concrete drivers, sockets and signals are left to
bootstrap.py, or to a simulation.
"""

import logging
import os
import socket
from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

import trio

from engine.aggregates import catalog
from engine.aggregates.decider import Cause
from engine.aggregates.network.network import RemoveNetwork, RetireNetwork
from engine.aggregates.swarm.membership import AddressRequest
from engine.aggregates.system.daemon import ReportReloaded, ReportSupervisorReplacement
from engine.aggregates.system.imports import ReportImport
from engine.aggregates.values.drift import Outcome
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.api.app import create_app, exec_blueprints
from engine.api.authorization.gate import Gate
from engine.api.http.app import EngineApp, Middleware
from engine.api.risks import DELETING
from engine.config.daemon import DaemonConfig, offered_resources
from engine.config.reload import attributes, reloaded
from engine.daemon.backends import create_backends
from engine.daemon.daemon_events import DaemonEventRecorder
from engine.daemon.listeners import unix_listener
from engine.daemon.monitoring.conditions import checks, lost_networks
from engine.daemon.monitoring.conditions.monitor import ConditionMonitor, Probe
from engine.daemon.monitoring.conditions.projects import backups, failed_restores, failing_containers, upgrades
from engine.daemon.monitoring.conditions.services import ServiceCheck
from engine.daemon.monitoring.conditions.swarm import swarm_conditions
from engine.daemon.monitoring.startup import start_tracing, start_webhooks
from engine.daemon.reactors import Loaders, Reactors
from engine.daemon.roots import engine_id
from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.interfaces.plugins import LOG, NETWORK, VOLUME
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.disk_space import require_room
from engine.eventlog.interfaces import EventLog
from engine.eventlog.salvage import ReadOnlyLog, salvage
from engine.eventlog.sqlite import translated
from engine.eventlog.steady_time import SteadyTime
from engine.eventlog.store import StateStore
from engine.eventlog.vault import Vault
from engine.eventlog.write.application import Application
from engine.lib.clock import Clock
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.concurrency.bulkhead import Bulkhead, run_forever
from engine.lib.entropy import Entropy
from engine.lib.errors import LogDamaged
from engine.lib.file_patterns import matching
from engine.migrations.steps import check_log_version, migrate
from engine.operations.refusals import Refusals
from engine.planning.claims import Claims
from engine.planning.host_profile import HostProfile
from engine.projections.containers import Containers
from engine.projections.events.feed import EventsFeed
from engine.projections.events.store import FeedStore
from engine.projections.execs import Execs
from engine.projections.images import Images
from engine.projections.networks import Networks
from engine.projections.views import Views
from engine.projections.volumes import Volumes
from engine.reactors.container import shutdown
from engine.reactors.container.reactor import SURVIVORS_S
from engine.reactors.network.closed_ports import ClosedPorts
from engine.reactors.network.joins import spec_of
from engine.reactors.network.subnet_conflicts import subnet_conflicts
from engine.reactors.plugin.nri import NriManager
from engine.reactors.settings import LiveSettings
from engine.version import ENGINE_VERSION
lazy from engine.api.tasks.serving import TaskApi

if TYPE_CHECKING:
    from engine.daemon.monitoring.metrics import Metrics

logger = logging.getLogger("ishmael")
BOOT_S_MAX = 10.0
"""After this time the API answers, although containers are still being started by their restart policies."""
FREEING_ACTIONS = frozenset((*DELETING.actions.split(), "container.stop", "container.kill"))
"""The requests by which a user frees space. `docker compose down` stops containers before it removes them."""
HISTORY_AFTER_S = 5.0
"""The delay after a start before old events are archived."""


class Engine:
    """A whole engine, except for listening on sockets.

    Use it as `async with Engine(...).running() as engine`.

    Args:
        config: The configuration at the start.
        drivers: Real or simulated ones.
        host_profile: Facts about the host.
        clock: The source of event times.
        entropy: The source of ids and keys.
        loaders: For the parts that are imported at first use.
    """

    app: EngineApp
    metrics_app: Callable[[type[Metrics]], EngineApp]
    """Takes the collector's class, which bootstrap.py imports at first use. Counting begins with the first call."""
    store: StateStore
    conditions: ConditionMonitor
    config: DaemonConfig
    """The current configuration; `reload` replaces it."""
    damage = ""
    """Why this engine is read-only; "" if it is not."""
    leave_clients_attached: Callable[[], None]
    """Keeps attached clients connected to their containers when the API ends."""

    def __init__(
        self,
        config: DaemonConfig,
        drivers: Drivers,
        host_profile: HostProfile,
        clock: Clock,
        entropy: Entropy,
        loaders: Loaders,
    ) -> None:
        self.config = config
        self._settings = LiveSettings(config, host_profile)
        self._drivers = drivers
        self._host_profile = host_profile
        self._clock = clock
        self._entropy = entropy
        self._loaders = loaders
        self._tracing: tuple[Middleware, ...] = ()
        self._socket_files: Collection[str] = ()
        self._own_socket_files: Collection[str] = ()
        self.leave_clients_attached = drivers.leave_clients_attached

    @asynccontextmanager
    async def running(self, *, applies_restart_policies: bool = True) -> AsyncIterator[Engine]:
        """Start all parts of the engine for the block, and stop them in reverse order afterwards.

        Containers keep running.
        """
        self._began = trio.current_time()
        async with AsyncExitStack() as stack:
            try:
                nursery = await stack.enter_async_context(self._opened())
            except LogDamaged as damaged:
                await self._serve_read_only(stack, damaged.message)
                yield self
                return
            self._settings.applies_restart_policies = applies_restart_policies and not self.is_replacing_supervisor
            facts = self._drivers.host.facts()
            recorder = DaemonEventRecorder(self.store, self.store.engine_id, facts)
            await recorder.begin()
            hooks, explainer = self.config.webhooks, self._drivers.explainer
            for receiver in await start_webhooks(self.store, hooks, explainer, facts.name, nursery):
                self.conditions.add_check(receiver.conditions)
            await self._reactors.start(nursery)
            await self._create_app(nursery)
            run_forever(nursery, "history keeper", self._keep_history)
            yield self
            await self._reactors.swarm.stop()
            await self._reactors.plugins.stop_if_unneeded()
            await self._reactors.containers.health.record_streaks()
            await self._reactors.containers.execs.repeats.move_all_to_log()
            await self._reactors.placements.observe_all()
            await recorder.end()

    async def until_booted(self) -> None:
        """Wait, for a limited time, until the containers that start together with the engine have been started.

        As with dockerd, a systemd unit that is ordered after the engine then finds these containers running.
        """
        if not (self.damage or self.is_replacing_supervisor):
            with trio.move_on_after(BOOT_S_MAX + (0 if self.config.live_restore else SURVIVORS_S)):
                await self._reactors.containers.booted.wait()

    async def _serve_read_only(self, stack: AsyncExitStack, reason: str) -> None:
        """Serve the valid part of a damaged log.

        Neither the log nor the machine is changed, because the engine does not know their complete state.
        """
        root = Path(self.config.data_root)
        views = Views(
            containers=Containers(),
            images=Images(self._host_profile.platform),
            networks=Networks(),
            volumes=Volumes(),
            execs=Execs(),
            events=EventsFeed(),
        )
        salvaged = await trio.to_thread.run_sync(salvage, root, views.all(), reason)
        logger.error("read only: %s", salvaged.statement)
        log = ReadOnlyLog(root, salvaged)
        stack.callback(log.close)
        vault = await stack.enter_async_context(Vault(root / "keys.db", self._entropy).running())
        nursery = await stack.enter_async_context(cancelled_at_exit())
        self._create_store(log, views, vault)
        self._create_reactors(nursery)
        self.damage = salvaged.statement
        await self._create_app(nursery)
        self.app.refusal = salvaged.statement

    async def _create_app(self, nursery: trio.Nursery) -> None:
        self._backends = create_backends(
            self.store,
            self._settings,
            self._drivers,
            self._reactors,
            nursery,
            self.conditions.current,
            read_only=bool(self.damage),
        )
        await self._configure_nri()
        self.app = create_app(self._backends)
        self.app.check_root = self._drivers.disks.check_root
        self.app.before_change = self._make_room
        task_api = cache(lambda: TaskApi(self._backends, exec_blueprints(self._backends), self.app))
        self._reactors.task_api.serve = lambda connection, task_id, actor: task_api().serve(connection, task_id, actor)
        if self._loaders.tracer is not None:
            self._tracing = start_tracing(
                self.store, nursery, os.environ, self._loaders.tracer, self._reactors.builds.span_readers
            )
        self.app.middleware = self._tracing + await self._authorization(self.config)
        self.metrics_app = cache(partial(self._begin_metrics, nursery, trio.current_time() - self._began))

    async def _make_room(self, action: str) -> None:
        """Spend the reserve only on requests that free space, because any other traffic would use it up first."""
        if action in FREEING_ACTIONS:
            await self._application.make_room_for_removal()

    async def _authorization(self, config: DaemonConfig) -> tuple[Middleware, ...]:
        """Return the gate that a configuration asks for, if any.

        Raises:
            ConfigError: A rule names no action or cannot be enforced, or a plugin does not answer.
        """
        if config.authorization_rules is None and not config.authorization_plugins:
            return ()
        gate = Gate(config, self._drivers.plugins, Refusals(self.store), self._drivers.client_identifier)
        await gate.validate()
        return (gate,)

    def _begin_metrics(self, nursery: trio.Nursery, recovery_s: float, metrics_class: type[Metrics]) -> EngineApp:
        probes = self._reactors.containers.health
        after = self._first_position if self.config.metrics_addr else self.store.log.position
        metrics = metrics_class(
            self.store,
            self._drivers.host,
            self.config.storage_driver,
            self.store.engine_id,
            self.conditions.current,
            probes,
            recovery_s,
        )
        return metrics.observe(self.app, self._reactors.swarm, self._reactors.containers.network, nursery, after)

    async def wait_for_metrics_plugin(self) -> socket.socket:
        """Wait until a metrics plugin is enabled, and return the socket at which it expects `metrics_app`."""
        await self._reactors.plugins.metrics_plugin_enabled.wait()
        return self._drivers.plugin_files.metrics_listener()

    def _create_store(self, log: EventLog, views: Views, vault: Vault) -> None:
        steady_clock = SteadyTime(self._clock)
        steady_clock.now_ns()  # Only the time at the start is trusted.
        self.store = StateStore(
            log=log,
            views=views,
            claims=Claims(views, log),
            vault=vault,
            clock=self._clock,
            steady_clock=steady_clock,
            entropy=self._entropy,
            engine_id=engine_id(self.config.data_root, self._entropy),
        )
        self._first_position = log.position

    def _create_reactors(self, nursery: trio.Nursery) -> None:
        store = self.store
        self._nri = NriManager(store, self._drivers.nri, nursery, unix_listener)
        self._reactors = Reactors(
            store, self._settings, self._drivers, nursery, self._nri, self._describe_node, self._loaders
        )
        self.conditions = self._monitor_conditions(store)

    def _monitor_conditions(self, store: StateStore) -> ConditionMonitor:
        drivers = self._drivers
        config = self.config
        views = store.views
        in_memory = (
            partial(checks.damage, store, config.data_root, lambda: self.damage),
            self._reactors.placements.root_conditions,
            partial(checks.network, self._reactors.drift.unrepaired),
            self._reactors.disk_alarm.conditions,
            partial(checks.migration, store),
            partial(checks.unkillable, views),
            partial(checks.lost_keys, store),
            partial(checks.lost_binds, views, drivers.host_paths),
            partial(lost_networks.lost_shared_networks, views),
            partial(checks.stuck_steps, store),
            partial(upgrades, views),
            partial(backups, store),
            partial(failing_containers, store, self._reactors.project_observer),
            partial(failed_restores, store),
            partial(checks.dropped_output, views, drivers.runtime, config.exec_root),
            partial(checks.outdated_supervisor, drivers.runtime),
            partial(swarm_conditions, store, self._reactors.swarm),
            ServiceCheck(self._reactors.swarm),
        )
        probes: dict[str, Probe] = {
            "data_root": partial(checks.data_root, drivers.host, config.data_root),
            "disks": self._reactors.placements.probe,
            "volumes": self._reactors.volumes.mounts.directories.probe,
            "exec_root": partial(checks.exec_root, drivers.host, config.exec_root),
            "descriptors": partial(checks.descriptors, drivers.host),
            "supervisor": partial(checks.supervisor, drivers.runtime, config.exec_root),
            "resolver": partial(checks.resolver, drivers.resolver, config.exec_root),
            "forwarding": partial(checks.forwarding, views, drivers.host, ip_forward=config.ip_forward),
            "sockets": lambda: checks.sockets(views, drivers.host, self._socket_files),
            "socket files": lambda: checks.deleted_sockets(drivers.host, self._own_socket_files),
            "subnets": lambda: subnet_conflicts(drivers.networks, views.networks),
            "firewall": ClosedPorts(views, drivers.networks, config).conditions,
            "links": partial(lost_networks.lost_links, views, drivers.sandboxes),
            "shares": partial(checks.shares, views, drivers.host_paths),
            "plugins": partial(
                checks.plugins,
                views,
                drivers.plugins,
                config.authorization_plugins,
                self._host_profile.rules.log_drivers,
            ),
        }
        if not config.rootless:  # Its driver does not see the host's interfaces.
            probes["addresses"] = partial(lost_networks.lost_addresses, views, drivers.networks)
        return ConditionMonitor(store, in_memory, probes)

    async def examine(self) -> tuple[Outcome, ...]:
        """Return the differences between a stopped engine's event log and the host's actual state. Repairs nothing."""
        async with self._opened(migrates=False):
            await self._reactors.plugins.recover()
            return await self._reactors.drift.inspect()

    async def recover(self, confirmed: Collection[str] = ()) -> tuple[Outcome, ...]:
        """Repair the differences between the event log and the host, as a start would, but without serving the API.

        Return each difference with the outcome of its repair.

        Args:
            confirmed: The subjects, such as the name of a lost volume, for which a person has approved a repair that
                needs consent.
        """
        async with self._opened():
            await self._reactors.plugins.recover()
            outcomes = await self._reactors.reconcile.run()
            if not confirmed:
                return outcomes
            repaired = [outcome for outcome in outcomes if outcome.error == ""]
            return (*repaired, *await self._reactors.drift.repair(confirmed))

    @asynccontextmanager
    async def _opened(self, *, migrates: bool = True) -> AsyncIterator[trio.Nursery]:
        """Open and migrate the log, and start the drivers. Yield a nursery whose tasks end before both."""
        root = Path(self.config.data_root)
        async with AsyncExitStack() as stack:
            await trio.to_thread.run_sync(require_room, root / "views-events.db")
            feed = FeedStore(root / "views-events.db")
            with translated("open views-events.db"):
                await trio.to_thread.run_sync(feed.open)
            stack.callback(feed.close)
            views = Views.empty(EventsFeed(feed), self._host_profile.platform)
            vault = await stack.enter_async_context(Vault(root / "keys.db", self._entropy).running())
            self._application = await stack.enter_async_context(
                Application(root, deciders=catalog.ALL_DECIDERS, clock=self._clock, projections=views.all()).running()
            )
            if self._application.position == 0:
                await trio.to_thread.run_sync(_check_no_earlier_log, root, vault)
            self._create_store(self._application, views, vault)
            check_log_version(self.store)
            if migrates:
                await migrate(self.store, root)
            await stack.enter_async_context(self._drivers.running())
            nursery = await stack.enter_async_context(cancelled_at_exit())
            self._create_reactors(nursery)
            run_forever(nursery, "events feed", views.events.keep)
            yield nursery

    async def watch_conditions(
        self, validities: Callable[[], Mapping[str, tuple[int, int]]], socket_files: Collection[str] = ()
    ) -> None:
        """Check the engine and its host for problems ("conditions"), and record their changes, until cancelled.

        If the engine is read-only because its event log is damaged, this returns at once.

        Args:
            validities: Returns the start and the end (ns) of each TLS certificate's validity, by file path.
            socket_files: The paths of the API's unix sockets.
        """
        self._socket_files = socket_files
        # The file of an inherited socket may be in another mount namespace.
        self._own_socket_files = [path for path in socket_files if await self._drivers.host.has_socket(path)]
        if not self.damage:
            self.conditions.add_check(partial(checks.certificates, self.store, validities))
            await Bulkhead("conditions").supervise(self.conditions.run)

    async def report_full_disk(self) -> None:
        """Record when the disk runs full, until cancelled. A read-only engine records nothing."""
        if not self.damage:
            await self._reactors.disk_alarm.run()

    async def _keep_history(self) -> None:
        await trio.sleep(HISTORY_AFTER_S)
        config = self.config
        policy = Policy(
            kept_events=config.history_events, low_days=config.history_low_days, bytes_max=config.history_bytes_max
        )
        log = Path(config.data_root) / "events.db"
        await Archiver(self._application, log, policy, self._clock, check_folder=self._drivers.disks.check_root).run()

    def _describe_node(self) -> NodeDescription:
        """Return the description of this engine for its cluster."""
        facts = self._drivers.host.facts()
        drivers = {
            "Log": sorted({*self._host_profile.rules.log_drivers, *self._drivers.plugins.active(LOG)}),
            "Network": sorted({*self._drivers.networks.drivers, *self._drivers.plugins.active(NETWORK)}),
            "Volume": sorted({*self._host_profile.rules.volume_drivers, *self._drivers.plugins.active(VOLUME)}),
        }
        return NodeDescription(
            hostname=facts.name,
            architecture=facts.machine,
            nano_cpus=facts.cpus * 10**9,
            memory_bytes=facts.memory_bytes,
            engine_version=ENGINE_VERSION,
            generic_resources=offered_resources(self.config.node_generic_resources),
            engine_labels=dict(label.partition("=")[::2] for label in self.config.labels),
            plugins=tuple((kind, name) for kind, names in drivers.items() for name in names),
        )

    async def stop_containers(self, cause: Cause = shutdown.CAUSE) -> None:
        """Stop all containers because the engine is shutting down, and unmount their volumes."""
        self._reactors.cancel_workflows()
        await self._reactors.swarm.stop()  # first, or it would replace its tasks
        async with cancelled_at_exit() as nursery:
            nursery.start_soon(self._keep_room_for_stops)
            await shutdown.stop_containers(
                self.store,
                self._drivers.streams,
                self.config.shutdown_timeout_s,
                self.config.default_stop_timeout_s,
                cause,
            )
        await self._reactors.volumes.mounts.release_all()
        await self._reactors.plugins.stop_all()

    async def _keep_room_for_stops(self) -> None:
        """Let the log record stops and exits on a full disk, until cancelled."""
        while True:
            await self._application.make_room_for_removal()
            await trio.sleep(shutdown.ROOM_INTERVAL_S)

    @property
    def is_replacing_supervisor(self) -> bool:
        """Whether a replacement of the supervisor was requested and has not ended yet.

        If so, `replace_supervisor` must be called. The request may date from before the engine's last restart.
        """
        return not self.damage and self.store.log.state(catalog.DAEMON, self.store.engine_id).is_replacing_supervisor

    async def until_replacement_is_requested(self) -> None:
        if self.damage:
            await trio.sleep_forever()
        await self.store.pump.until(catalog.DAEMON, self.store.engine_id, lambda state: state.is_replacing_supervisor)

    async def replace_supervisor(self) -> None:
        """Stop all containers, and end the supervisor. The next engine starts a new one, and resumes the containers.

        If a container cannot be stopped, the supervisor stays, because only it can report that container's exit.
        """
        running = sorted(state.name for state in self.store.views.containers if state.alive)
        logger.info("replacing the supervisor; requests wait until these have stopped: %s", checks.listed(running))
        await self.stop_containers()
        survivors = tuple(sorted(state.name for state in self.store.views.containers if state.alive or state.starting))
        if survivors:
            logger.error("the supervisor is not replaced, because these have not stopped: %s", checks.listed(survivors))
        else:
            await self._drivers.end_processes()
        report = ReportSupervisorReplacement(
            engine_id=self.store.engine_id, at=self._clock.now_ns(), survivors=survivors
        )
        await self.store.log.execute(report, cause=shutdown.CAUSE)

    async def teardown(self) -> None:
        """Stop all containers, remove the engine's networks from the kernel, and end the supervisor.

        The engine's next start then finds the host as after a reboot.
        """
        await self._reactors.drift.stop_watching()
        await self.stop_containers(shutdown.TEARDOWN)
        await self._reactors.swarm.teardown()
        for network in self.store.views.networks:
            await self._drivers.networks.remove(spec_of(network))
        await self._drivers.networks.teardown()
        await self._drivers.end_processes()

    async def yield_networks(self, names: Collection[str]) -> None:
        """Prepare a return to Docker: stop all containers, remove the named networks, and end an unfinished import.

        If the default network is among them, the engine's next start creates a new one. The engine therefore never
        touches the old bridge again, and Docker can take it back.
        """
        await self.stop_containers(shutdown.TEARDOWN)
        for network in [candidate for candidate in self.store.views.networks if candidate.settings.name in names]:
            command = RetireNetwork if network.predefined else RemoveNetwork
            removal = command(network_id=network.network_id, at=self._clock.now_ns())
            if (await self.store.log.execute(removal, cause=shutdown.TEARDOWN)).recorded:
                await self.store.pump.until(catalog.NETWORK, network.network_id, catalog.NETWORK.terminal)
        await self.store.log.execute(ReportImport(), cause=shutdown.TEARDOWN)

    async def restore_swarm(self, backup: Path, addresses: AddressRequest, unlock_key: bytes) -> list[str]:
        """Replace this node's swarm state with a backup, which takes effect at the engine's next start.

        Return notes for the administrator. The work is done by `SwarmRestorer.restore_backup`.
        """
        cause = Cause(actor="ishmaeld restore-swarm", correlation="restore")
        return await self._reactors.swarm.restore(backup, addresses, unlock_key, cause)

    async def reload(self, new_config: DaemonConfig) -> None:
        """Apply those settings of `new_config` that can change without a restart, and record a `reload` event.

        When clients see the event, all parts of the engine have the new values. If the event cannot be recorded, the
        old settings are put back.
        """
        old_config = self.config
        old_middleware = self.app.middleware
        self.app.middleware = self._tracing + await self._authorization(new_config)
        self._apply(reloaded(old_config, new_config))
        event_attributes = {**attributes(self.config), "name": self._drivers.host.facts().name}
        report = ReportReloaded(engine_id=self.store.engine_id, attributes=event_attributes)
        try:
            await self._configure_nri()
            await self.store.log.execute(report, cause=Cause(actor="signal:SIGHUP", correlation="reload"))
        except BaseException as error:
            self.app.middleware = old_middleware
            self._apply(old_config)
            if isinstance(error, Exception):  # a cancellation ends the engine, and the plugins with it
                await self._configure_nri()
            raise

    def _apply(self, config: DaemonConfig) -> None:
        self.config = config
        self._settings.reload(config)
        self._drivers.configure(config)
        self._reactors.configure(config)

    async def _configure_nri(self) -> None:
        if not self.damage:
            await self._nri.configure(self.config.nri_opts)


def _check_no_earlier_log(root: Path, vault: Vault) -> None:
    """Raise LogDamaged if recovery from an empty log would delete what a restore of the lost one needs."""
    if vault.owners() or matching(root, "content/sha256/*"):
        raise LogDamaged(
            "open the log",
            "it is empty, but the data root has images or keys of an earlier log (to give up all images and "
            "containers, and start with an empty log, delete keys.db* and content/sha256)",
        )
