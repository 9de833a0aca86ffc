"""The operations behind the routes, as the engine hands them to `create_app`. No route gets the whole record."""

import dataclasses
from collections.abc import Callable, Iterable, Sequence

import trio

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.container.health import Health
from engine.api.routes.container.inspect import InspectDrivers
from engine.api.routes.system.drift import DriftInspector, StartCheck
from engine.api.routes.system.info import InfoDrivers
from engine.builder.loader import BuilderLoader
from engine.drivers.interfaces.host import ClientIdentifier, Explainer
from engine.eventlog.store import StateStore
from engine.operations.backup.runs import BackupRuns
from engine.operations.container.checkpoints import CheckpointOperations
from engine.operations.container.connections import ContainerConnections
from engine.operations.container.console import ContainerConsole
from engine.operations.container.create import CreateOperations
from engine.operations.container.execs import ExecOperations
from engine.operations.container.files import ContainerFiles
from engine.operations.container.lifecycle import ContainerOperations
from engine.operations.container.logs import ContainerLogs
from engine.operations.container.prune import ContainerPruner
from engine.operations.container.stats import StatsSampler
from engine.operations.disk_usage import Sizes
from engine.operations.image.delete import ImageRemovals
from engine.operations.network.lifecycle import NetworkOperations
from engine.operations.refusals import Refusals
from engine.operations.supervisor import SupervisorOperations
from engine.operations.swarm.access import SwarmAccess
from engine.operations.undo.requests import UndoOperations
from engine.operations.undo.successors import SuccessorRemover
from engine.operations.upgrade.rollbacks import RollbackOperations
from engine.operations.upgrade.runs import UpgradeRuns
from engine.operations.upgrade.sessions import Sessions
from engine.operations.upgrade.updates import Updates
from engine.operations.volume.lifecycle import VolumeOperations
from engine.operations.volume.snapshots import SnapshotOperations
from engine.reactors.image.reactor import ImageReactor
from engine.reactors.plugin.reactor import PluginReactor
from engine.reactors.retention import RetentionPolicy
from engine.reactors.settings import LiveSettings


@dataclasses.dataclass(frozen=True, kw_only=True)
class Backends:
    """Everything that the API uses of one engine.

    Attributes:
        nursery: Runs work that continues when its client disconnects. It ends with the engine.
        recent_health: Returns the last probes of a container, including those that changed nothing.
        builder: None in a read-only engine.
        plugins: None in a read-only engine.
        conditions: Returns what is wrong now (docs/guides/monitor.md).
        undo_warnings: Returns sentences about volumes that a removal would not keep.
    """

    store: StateStore
    settings: LiveSettings
    nursery: trio.Nursery
    info_drivers: InfoDrivers
    inspect_drivers: InspectDrivers
    explainer: Explainer | None
    client_identifier: ClientIdentifier | None
    creation: CreateOperations
    containers: ContainerOperations
    container_pruner: ContainerPruner
    checkpoints: CheckpointOperations
    connections: ContainerConnections
    console: ContainerConsole
    execs: ExecOperations
    files: ContainerFiles
    logs: ContainerLogs
    stats: StatsSampler
    recent_health: Callable[[ContainerState], Health]
    images: ImageReactor
    image_removals: ImageRemovals
    networks: NetworkOperations
    volumes: VolumeOperations
    snapshots: SnapshotOperations
    backups: BackupRuns
    undo: UndoOperations
    successors: SuccessorRemover
    upgrades: UpgradeRuns
    updates: Updates
    upgrade_sessions: Sessions
    supervisor: SupervisorOperations
    rollbacks: RollbackOperations
    retention: RetentionPolicy
    sizes: Sizes
    refusals: Refusals
    swarm: SwarmAccess
    builder: BuilderLoader | None
    plugins: PluginReactor | None
    drift: DriftInspector
    check_start: StartCheck
    conditions: Callable[[], Sequence[Condition]]
    undo_warnings: Callable[[], Iterable[str]]
