"""Creates the engine's background tasks (reactors and workflows) and the operations they use, and starts them in order.

A new reactor is a line in `Reactors` and an entry in `in_order`. Each part is created after those that it uses.
Creating them has no effect on the machine, so a read-only engine has the same ones.
"""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Protocol

import msgspec
import trio

from engine.aggregates.kept import ObjectKey, ObjectKind
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.swarm.cluster import NodeDescription
from engine.builder.loader import BuilderLoader, LoadBuilder
from engine.builder.solver.processes import StepProcesses
from engine.builder.solver.step_networks import StepNetworks
from engine.builder.tasks import BuildTasks
from engine.config.daemon import DaemonConfig
from engine.daemon.containers import ContainerParts, ContainerReactors
from engine.daemon.feature_drivers import build_drivers, image_drivers, node_drivers, plugin_drivers, step_drivers
from engine.drivers.interfaces.drift import Inspector
from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.interfaces.runtime import Exit
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.operations.container.create import ContainerAdjuster, ContainerCreator
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.container.new_mounts import NewMounts
from engine.operations.disk.alarm import DiskAlarm
from engine.operations.disk.reclaim import SpaceReclaimer
from engine.operations.disk.volume_sizes import VolumeSizeWatch
from engine.operations.disk.watch import DiskWatch
from engine.operations.disk_usage import Sizes
from engine.operations.dry_runs import DryRuns
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.swarm.access import SwarmAccess
from engine.operations.undo.checks import FileChecks, HostChecks
from engine.operations.undo.requests import UndoOperations
from engine.operations.undo.workflow import UndoWorkflow
from engine.operations.upgrade.expiry import UpgradeExpiry
from engine.operations.upgrade.observer import ProjectObserver
from engine.operations.upgrade.rollback_workflow import RollbackWorkflow
from engine.operations.upgrade.sessions import Sessions
from engine.operations.upgrade.tags import LocalTags
from engine.operations.upgrade.workflow import UpgradeWorkflow
from engine.operations.volume.snapshots import SnapshotOperations
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.kept_files import KeptFileReactor
from engine.reactors.network.group import NetworkReactorGroup
from engine.reactors.network.local_networks import LocalNetworks
from engine.reactors.network.planning import NetworkPlanning
from engine.reactors.network.plugin_networks import PluginNetworks
from engine.reactors.network.reactor import NetworkReactor
from engine.reactors.placements import Placements
from engine.reactors.plugin.reactor import PluginReactor
from engine.reactors.recovery.drift import Drift
from engine.reactors.recovery.inspectors import (
    KeptInspector,
    LeaseInspector,
    ProcessInspector,
    SnapshotInspector,
    StorageInspector,
)
from engine.reactors.recovery.reconcile import Reconcile
from engine.reactors.retention import RetentionPolicy
from engine.reactors.settings import LiveSettings
from engine.reactors.volume.freezing import Freezer
from engine.reactors.volume.mounts import VolumeMounts
from engine.reactors.volume.plugin_volumes import PluginVolumes
from engine.reactors.volume.reactor import VolumeReactor
from engine.reactors.volume.snapshots import SnapshotReactor
from engine.swarm.agent.task_support import TaskApiSlot, TaskSupport
from engine.swarm.reactor import LoadSwarm, SwarmReactor

if TYPE_CHECKING:
    from engine.daemon.monitoring.traces import Tracer


class Reactor(Protocol):
    """A background task that reads new events from the event log, and does the work that they call for."""

    async def run(self, after: int, task_status: trio.TaskStatus[None] = ...) -> None:
        """Do the work that is pending in the event log, then react to events after position `after`, until cancelled.

        It calls `task_status.started()` once other parts of the engine may rely on this reactor.
        """
        ...


class Loaders(msgspec.Struct, frozen=True, kw_only=True):
    """Functions that import the engine's large parts at their first use, and return their classes.

    Attributes:
        tracer: None for an engine that never traces.
    """

    builder: LoadBuilder
    swarm: LoadSwarm
    tracer: Callable[[], type[Tracer]] | None = None


class Reactors:
    """All reactors and workflows of one engine, connected to each other. `start` runs them."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        drivers: Drivers,
        nursery: trio.Nursery,
        adjuster: ContainerAdjuster,
        describe_node: Callable[[], NodeDescription],
        loaders: Loaders,
    ) -> None:
        self._store = store
        self._settings = settings
        self._drivers = drivers
        self.retention = RetentionPolicy(store, settings.config, drivers.kept_files)
        self.placements = Placements(store, drivers.disks, settings.config.data_root)
        self._create_resources()
        self._create_operations(nursery, adjuster)
        self._create_swarm_and_builder(describe_node, loaders)
        self.containers = ContainerReactors(store, settings, drivers, self.parts, self.retention, self._other_ended)
        store.claims.holders.append(self._is_held_by_boot)
        self._create_recovery()
        self._networks = self._network_reactors()
        self._create_workflows()
        self.in_order: tuple[Reactor, ...] = (
            self.images,
            self.builds,
            self._networks,
            self.plugins,
            self.volumes,
            self._snapshots,
            self.containers,
            self._kept_files,
            self._undo_workflow,
            self._reclaimer,
            self.volume_sizes,
            self._disk_watch,
            self._upgrade_workflow,
            UpgradeExpiry(store, settings.config, self.snapshot_operations),
            self.swarm,
        )

    def _create_resources(self) -> None:
        """Create the parts for what containers use: images, volumes, networks and plugins."""
        store = self._store
        drivers = self._drivers
        config = self._settings.config
        host = self._settings.host
        self.images = ImageReactor(store, image_drivers(drivers), config, host.platform, self.placements)
        mounts = VolumeMounts(store, drivers.volumes, drivers.snapshots, self.placements)
        plugin_volumes = PluginVolumes(store, drivers.plugins)
        self.volumes = VolumeReactor(store, drivers.volumes, drivers.kept_files, mounts, plugin_volumes)
        self._snapshots = SnapshotReactor(store, drivers.snapshots, mounts, Freezer(store, can_pause=config.can_pause))
        self.network_planning = NetworkPlanning(
            store,
            drivers.networks,
            drivers.plugins,
            drivers.network_plugins,
            config,
            store.engine_id,
            host.name_servers,
        )
        self._local_networks = LocalNetworks(store, self.network_planning)
        plugin_networks = PluginNetworks(
            store, drivers.network_plugins, drivers.networks, drivers.sandboxes, self._local_networks, host.ephemeral
        )
        self.parts = ContainerParts(store, self._settings, drivers, mounts, plugin_networks)
        self.plugins = PluginReactor(
            store, plugin_drivers(drivers), config, host, self.images.enforcer, self.parts.specs
        )
        self._kept_files = KeptFileReactor(store, drivers.kept_files, self.parts.storage, self.images, self.placements)

    def _is_held_by_boot(self, key: ObjectKey) -> bool:
        """On a slow host, the API answers before all restart policies have had their turn."""
        kind, name = key
        return kind is ObjectKind.CONTAINER and self.containers.awaits_start_at_boot(ContainerID(name))

    def _create_operations(self, nursery: trio.Nursery, adjuster: ContainerAdjuster) -> None:
        """Create the operations that the API shares with the workflows and the swarm."""
        store = self._store
        settings = self._settings
        drivers = self._drivers
        parts = self.parts
        self.dry_runs = DryRuns(store)
        self.sizes = Sizes(drivers.rootfs, drivers.volumes, drivers.layers, drivers.folders, store.views, nursery)
        self.snapshot_operations = SnapshotOperations(
            store, self._snapshots, drivers.snapshots, drivers.volumes, drivers.meter, drivers.process_table
        )
        mounts = NewMounts(store, parts.storage, self.volumes.plugins)
        self.creator = ContainerCreator(
            store, settings, self.images, adjuster, parts.removal_delay, mounts, drivers.plugins
        )
        self.container_operations = ContainerOperations(
            store, settings, parts.removal_delay, self.retention, parts.storage.mounts
        )
        self.host_checks = HostChecks(store, parts.storage, parts.devices, drivers.process_table, drivers.snapshots)
        files = FileChecks(store, drivers.blobs, drivers.layers, drivers.volumes, drivers.kept_files, self.placements)
        self.undo_operations = UndoOperations(
            store, settings, self.images, self.network_planning, self._kept_files, files, self.host_checks
        )

    def _create_swarm_and_builder(self, describe_node: Callable[[], NodeDescription], loaders: Loaders) -> None:
        store = self._store
        drivers = self._drivers
        config = self._settings.config
        host = self._settings.host
        self.task_api = TaskApiSlot()
        support = TaskSupport(
            creator=self.creator,
            devices=self.parts.devices,
            ephemeral=host.ephemeral,
            images=self.images,
            network=self.parts.network,
            local_networks=self._local_networks,
            plugins=self.plugins,
            describe=describe_node,
            api=self.task_api,
        )
        self.swarm = SwarmReactor(store, node_drivers(drivers), config.data_root, support, loaders.swarm)
        for_steps = step_drivers(drivers)
        tasks = BuildTasks()
        networks = StepNetworks(store, for_steps, config.dns, host, self.parts.network, self.swarm, tasks)
        processes = StepProcesses(store, for_steps, config, host, networks, tasks, self.parts.specs)
        self.builds = BuilderLoader(
            store, build_drivers(drivers), config, self.images, processes, self.retention, loaders.builder
        )

    def _create_recovery(self) -> None:
        """Create the parts that compare the machine with the log."""
        store = self._store
        drivers = self._drivers
        network = self.parts.network
        # In the order of repairs: processes end before what they hold is repaired.
        inspectors: tuple[Inspector, ...] = (
            self.placements,
            LeaseInspector(store),
            ProcessInspector(drivers.runtime),
            *drivers.inspectors,
            StorageInspector(
                store,
                self.placements,
                drivers.layers,
                drivers.rootfs,
                drivers.folders,
                drivers.volumes,
                self.images.collect_unused,
            ),
            KeptInspector(store, drivers.kept_files, drivers.layers, self.placements),
            SnapshotInspector(store, drivers.snapshots, self.placements),
        )
        self.drift = Drift(
            store,
            network.legacy_links,
            self.volumes.mounts,
            inspectors,
            drivers.inspectors,
            drivers.watching_inspector,
            self._other_processes,
        )
        self.reconcile = Reconcile(store, drivers.runtime, drivers.networks, drivers.resolver, network, self.drift)

    def _network_reactors(self) -> NetworkReactorGroup:
        store = self._store
        drivers = self._drivers
        reactor = NetworkReactor(store, drivers.networks, self.parts.network.plugin_networks, self.reconcile.unrestored)
        return NetworkReactorGroup(
            store, drivers.networks, self._settings.config, store.engine_id, self.network_planning, reactor
        )

    def _create_workflows(self) -> None:
        store = self._store
        settings = self._settings
        drivers = self._drivers
        config = self._settings.config
        booted = self.containers.booted
        self._disk_watch = watch = DiskWatch(store.views, config.disk, drivers.kept_files)
        self._reclaimer = SpaceReclaimer(
            store, config.disk, watch, self._kept_files, self.parts.storage, self.builds, self.images
        )
        self.disk_alarm = DiskAlarm(store, config, watch, self._reclaimer, self.sizes)
        self.volume_sizes = VolumeSizeWatch(store.views, self.retention, watch, drivers.volumes)
        self._undo_workflow = UndoWorkflow(store, settings, self._kept_files, watch, booted)
        undo = self.undo_operations
        snapshots = self.snapshot_operations
        containers = self.container_operations
        no_swarm = SwarmAccess(store, self.retention)
        networks = NetworkOperations(store, no_swarm, self.network_planning, self.retention, self.dry_runs)
        self.upgrade_sessions = Sessions(store)
        self.project_observer = observer = ProjectObserver(
            store, settings, drivers.meter, drivers.process_table, booted
        )
        tags = LocalTags(store, self.images.registrar)
        rollbacks = RollbackWorkflow(store, observer, containers, networks, undo, snapshots, tags)
        self._upgrade_workflow = UpgradeWorkflow(
            store, self.upgrade_sessions, observer, containers, snapshots, rollbacks, tags
        )

    def _other_processes(self) -> tuple[str, ...]:
        """Return the ids of processes that belong to no container."""
        return (*self.builds.processes.running, *self.plugins.running)

    def _other_ended(self, exited: Exit) -> bool:
        """Return whether the exit's owner removes its remains itself."""
        self.plugins.ended(exited)
        return self.builds.processes.ended(exited)

    async def start(self, nursery: trio.Nursery) -> None:
        """Reconcile the host with the event log, as after a crash, and then start the reactors one after the other.

        Raises:
            ConfigError: The configuration does not work on this host.
            Rejected: A default network cannot be created.
            DriverError: Recovery has failed.
        """
        await self.placements.observe_all()
        await self.plugins.recover()
        await self.reconcile.run()
        await self.images.recover()
        await self.builds.recover()
        after = self._store.log.position
        for reactor in self.in_order:
            await nursery.start(reactor.run, after)
        run_forever(nursery, "backlog", partial(self._store.backlog.run, self._store.log))
        nursery.start_soon(self.drift.watch, name="drift")

    def cancel_workflows(self) -> None:
        """Cancel the undo and upgrade workflows, and the deletion of files that were kept for `docker undo`.

        Their work is taken up at the engine's next start. Call this before a shutdown stops containers. Otherwise a
        workflow would mistake a stopped dependency for a failed one.
        """
        self._kept_files.cancel_scope.cancel()
        self._undo_workflow.cancel_scope.cancel()
        self._upgrade_workflow.cancel_scope.cancel()

    def configure(self, config: DaemonConfig) -> None:
        """Apply a reloaded configuration."""
        self.images.configure(config)
        self.plugins.configure(config)
