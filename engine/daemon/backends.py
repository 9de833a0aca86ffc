"""Assembles `Backends`, the collection of operations that the API's routes call.

Operations that only the API uses are created here. The others are shared with the reactors, and are taken from them.
"""

from collections.abc import Callable, Sequence
from functools import partial

import trio

from engine.aggregates.values.condition import Condition
from engine.api.backends import Backends
from engine.api.routes.container.inspect import InspectDrivers
from engine.api.routes.swarm.swarm import mark_response_stale
from engine.api.routes.system.info import InfoDrivers
from engine.api.serializers.stats import render_stats
from engine.daemon.reactors import Reactors
from engine.drivers.interfaces.drivers import Drivers
from engine.eventlog.store import StateStore
from engine.lib.concurrency.bulkhead import run_forever
from engine.operations.backup.containers import BackupContainers
from engine.operations.backup.runs import BackupRuns
from engine.operations.container.checkpoints import CheckpointOperations
from engine.operations.container.connections import ContainerConnections
from engine.operations.container.console import ContainerConsole
from engine.operations.container.create import CreateOperations
from engine.operations.container.execs import ExecOperations
from engine.operations.container.files import ContainerFiles
from engine.operations.container.logs import ContainerLogs
from engine.operations.container.prune import ContainerPruner
from engine.operations.container.stats import StatsSampler
from engine.operations.image.delete import ImageRemovals
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.project.blueprints import Blueprints
from engine.operations.project.mount_checks import MountChecks
from engine.operations.project.snapshots import ProjectSnapshots
from engine.operations.project.survey import ProjectSurveyor
from engine.operations.refusals import Refusals
from engine.operations.supervisor import SupervisorOperations
from engine.operations.swarm.access import SwarmAccess, SwarmBackend
from engine.operations.undo.successors import SuccessorRemover
from engine.operations.upgrade.planner import UpgradePlanner
from engine.operations.upgrade.rehearsal import RollbackRehearsal
from engine.operations.upgrade.rollbacks import RollbackOperations
from engine.operations.upgrade.runs import UpgradeRuns
from engine.operations.upgrade.successors import ContainerTools
from engine.operations.upgrade.tags import LocalTags, TagChecks
from engine.operations.upgrade.updates import Updates
from engine.operations.volume.lifecycle import VolumeOperations
from engine.reactors.container.files.trees import ContainerTrees
from engine.reactors.container.output.console import Consoles
from engine.reactors.container.start_check import check_start
from engine.reactors.settings import LiveSettings


def create_backends(
    store: StateStore,
    settings: LiveSettings,
    drivers: Drivers,
    reactors: Reactors,
    nursery: trio.Nursery,
    conditions: Callable[[], Sequence[Condition]],
    *,
    read_only: bool,
) -> Backends:
    """Create the operations that the API's routes call, and start the sampler of `docker stats` in `nursery`."""
    swarm = SwarmAccess(store, reactors.retention, None if read_only else _swarm_backend(drivers, reactors))
    networks = NetworkOperations(store, swarm, reactors.network_planning, reactors.retention, reactors.dry_runs)
    volumes, consoles = _volume_operations(store, settings, reactors), Consoles(drivers.streams)
    creation = CreateOperations(store, reactors.creator, swarm, drivers.networks, settings.config)
    tools = _container_tools(store, drivers, reactors, creation)
    upgrades, updates, rollbacks = _upgrades_and_rollbacks(store, settings, drivers, reactors, tools)
    return Backends(
        store=store,
        settings=settings,
        nursery=nursery,
        info_drivers=InfoDrivers(drivers.host, drivers.devices, drivers.plugins, drivers.networks),
        inspect_drivers=InspectDrivers(drivers.host, drivers.folders, drivers.rootfs),
        explainer=drivers.explainer,
        client_identifier=drivers.client_identifier,
        creation=creation,
        containers=reactors.container_operations,
        container_pruner=_container_pruner(store, reactors),
        checkpoints=CheckpointOperations(store, settings, reactors.containers.checkpoints, reactors.retention),
        connections=ContainerConnections(store, networks, swarm),
        console=ContainerConsole(store, consoles, drivers.meter, drivers.process_table),
        execs=_exec_operations(store, consoles, reactors),
        files=_container_files(store, drivers, reactors),
        logs=_container_logs(store, drivers, reactors),
        stats=_start_sampler(store, drivers, nursery),
        recent_health=reactors.containers.health.recent,
        images=reactors.images,
        image_removals=ImageRemovals(store, reactors.images, reactors.retention, reactors.dry_runs),
        networks=networks,
        volumes=volumes,
        snapshots=reactors.snapshot_operations,
        backups=_backup_runs(store, settings, drivers, reactors, tools),
        undo=reactors.undo_operations,
        successors=_successor_remover(store, reactors, networks, volumes),
        upgrades=upgrades,
        updates=updates,
        upgrade_sessions=reactors.upgrade_sessions,
        supervisor=SupervisorOperations(store, drivers.runtime.is_outdated),
        rollbacks=rollbacks,
        retention=reactors.retention,
        sizes=reactors.sizes,
        refusals=Refusals(store),
        swarm=swarm,
        builder=None if read_only else reactors.builds,
        plugins=None if read_only else reactors.plugins,
        drift=reactors.drift,
        check_start=partial(check_start, store, settings, reactors.parts.specs, drivers.rootfs, drivers.runtime),
        conditions=conditions,
        undo_warnings=reactors.volume_sizes.warnings,
    )


def _container_tools(
    store: StateStore, drivers: Drivers, reactors: Reactors, creation: CreateOperations
) -> ContainerTools:
    blueprints = Blueprints(store, creation, _container_files(store, drivers, reactors))
    return ContainerTools(blueprints, reactors.container_operations)


def _container_pruner(store: StateStore, reactors: Reactors) -> ContainerPruner:
    return ContainerPruner(store, reactors.container_operations, reactors.retention, reactors.sizes, reactors.dry_runs)


def _volume_operations(store: StateStore, settings: LiveSettings, reactors: Reactors) -> VolumeOperations:
    snapshots = reactors.snapshot_operations
    return VolumeOperations(
        store, settings, reactors.volumes, snapshots, reactors.retention, reactors.sizes, reactors.dry_runs
    )


def _surveyor(store: StateStore, settings: LiveSettings, drivers: Drivers, reactors: Reactors) -> ProjectSurveyor:
    container_files = _container_files(store, drivers, reactors)
    checks = MountChecks(store, drivers.snapshots, drivers.host_paths, drivers.process_table, container_files)
    return ProjectSurveyor(store, settings, reactors.snapshot_operations, drivers.snapshots, drivers.host_paths, checks)


def _backup_runs(
    store: StateStore, settings: LiveSettings, drivers: Drivers, reactors: Reactors, tools: ContainerTools
) -> BackupRuns:
    snapshots = reactors.snapshot_operations
    projects = ProjectSnapshots(store, _surveyor(store, settings, drivers, reactors), snapshots)
    return BackupRuns(store, projects, snapshots, drivers.snapshots, BackupContainers(store, tools))


def _upgrades_and_rollbacks(
    store: StateStore, settings: LiveSettings, drivers: Drivers, reactors: Reactors, tools: ContainerTools
) -> tuple[UpgradeRuns, Updates, RollbackOperations]:
    images = reactors.images
    snapshots = reactors.snapshot_operations
    undo = reactors.undo_operations
    observer = reactors.project_observer
    sessions = reactors.upgrade_sessions
    rehearsal = RollbackRehearsal(store, undo, snapshots, images.enforcer, reactors.retention, reactors.host_checks)
    surveyor = _surveyor(store, settings, drivers, reactors)
    planner = UpgradePlanner(store, settings, observer, surveyor, rehearsal, snapshots, images.configs)
    tags = TagChecks(store, images.queries, images.enforcer)
    removals = ImageRemovals(store, images, reactors.retention, reactors.dry_runs)
    runs = UpgradeRuns(store, planner, observer, sessions, tags, LocalTags(store, images.registrar), removals)
    return (
        runs,
        Updates(store, runs, planner, images, tools),
        RollbackOperations(store, observer, sessions, rehearsal, undo, snapshots),
    )


def _successor_remover(
    store: StateStore, reactors: Reactors, networks: NetworkOperations, volumes: VolumeOperations
) -> SuccessorRemover:
    names_lock = reactors.images.registrar.names_lock
    containers = reactors.container_operations
    return SuccessorRemover(store, containers, networks, volumes, reactors.retention, reactors.sizes, names_lock)


def _start_sampler(store: StateStore, drivers: Drivers, nursery: trio.Nursery) -> StatsSampler:
    sampler = StatsSampler(drivers.meter, drivers.host, store.views.containers, render_stats)
    run_forever(nursery, "sampling", sampler.run)
    return sampler


def _container_files(store: StateStore, drivers: Drivers, reactors: Reactors) -> ContainerFiles:
    trees = ContainerTrees(store, reactors.parts.storage, reactors.parts.specs, drivers.folders, drivers.files)
    return ContainerFiles(store, trees, drivers.files, drivers.rootfs, reactors.sizes)


def _exec_operations(store: StateStore, consoles: Consoles, reactors: Reactors) -> ExecOperations:
    parts = reactors.parts
    return ExecOperations(store, consoles, parts.network.legacy_links, parts.specs, reactors.containers.execs)


def _container_logs(store: StateStore, drivers: Drivers, reactors: Reactors) -> ContainerLogs:
    plugins = reactors.containers.log_plugins
    return ContainerLogs(
        store, drivers.logs, drivers.folders, plugins, reactors.parts.removal_delay, reactors.placements
    )


def _swarm_backend(drivers: Drivers, reactors: Reactors) -> SwarmBackend:
    return SwarmBackend(
        membership=reactors.swarm,
        network_planning=reactors.network_planning,
        registry_queries=reactors.images.queries,
        csi_plugins=lambda: drivers.swarm().storage.plugins(),
        on_stale=mark_response_stale,
    )
