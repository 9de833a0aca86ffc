"""Describes containers for a backup, and creates and starts them after a restore."""

from collections.abc import Sequence

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.container.events import EarlierRuns
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause, Command
from engine.aggregates.timer import UPGRADES, RecordUpgrade, UpgradeRecord
from engine.aggregates.upgrade import HoldVersions
from engine.aggregates.values.container.dependencies import Readiness
from engine.aggregates.values.upgrade import Version
from engine.aggregates.values.volume.resolved_path import ResolvedPath
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Rejected
from engine.operations.container.dependencies import DependencyWait
from engine.operations.project.blueprints import Blueprint
from engine.operations.upgrade.successors import ContainerTools
from engine.planning.container.create import checked_name
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import awaited_jobs, has_completed, is_stopped
from engine.planning.project.backup_scopes import is_task
from engine.planning.project.redirects import bind_source

DEPENDENCY_S = 600
OBSERVATION_S = 2.0
"""How long a container must run after the last start to count as started."""


class SavedContainer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="pascal"):
    """A container as backups store it.

    Attributes:
        blueprint: None for a task of the swarm.
        should_run: It ran, or is a job that a running service awaits.
        binds: Where the source of each bind has led at its last start.
        record: How a person has last upgraded its project.
        held_versions: The versions of that project that were rolled back.
    """

    blueprint: Blueprint | None = None
    should_run: bool = False
    binds: dict[str, str] = {}
    record: UpgradeRecord | None = None
    held_versions: tuple[Version, ...] = ()


class BackupContainers:
    """Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, tools: ContainerTools) -> None:
        self._store = store
        self._tools = tools

    async def describe(self, states: Sequence[ContainerState]) -> dict[str, SavedContainer]:
        """Describe the containers of one project, by their ids. They refer to other objects by name."""
        views = self._store.views
        shared = filter(None, (state.shared_network for state in states))  # Its owner may have been replaced.
        names: dict[str, str] = {network.owner_id: network.owner_name for network in shared}
        names |= {state.container_id: state.name for state in views.containers}
        names |= {network.network_id: network.settings.name for network in views.networks}
        timer, jobs = views.timers.get(UPGRADES), awaited_jobs(states)
        described = {}
        for state in states:
            awaits_start = state.ran_before_backup and not state.has_been_started
            upgrades = views.upgrades.get(state.project)
            sources = filter(None, (bind_source(point, views) for point in state.mounts))
            described[str(state.container_id)] = SavedContainer(
                blueprint=None if is_task(state) else await self._tools.blueprints.describe(state, names),
                should_run=not is_task(state) and (not is_stopped(state) or state.service in jobs or awaits_start),
                binds={source: state.resolved_binds.get(source, ResolvedPath(source)).real_path for source in sources},
                record=timer.records.get(state.project) if timer else None,
                held_versions=upgrades.held_versions if upgrades else (),
            )
        return described

    async def create(self, blueprint: Blueprint, saved: SavedContainer, cause: Cause) -> None:
        """Create a container that has never been started, and give its project the settings of its upgrades."""
        binds = {source: ResolvedPath(real_path) for source, real_path in saved.binds.items()}
        earlier = EarlierRuns(resolved_binds=binds, is_from_backup=True, ran_before_backup=saved.should_run)
        blueprint = replace(blueprint, name=checked_name(blueprint.name, existing=True))
        project = self._store.container((await self._tools.blueprints.create(blueprint, cause, earlier)).id).project
        commands: list[Command] = []
        if saved.record is not None:
            commands.append(RecordUpgrade(timer=UPGRADES, project=project, record=saved.record))
        if saved.held_versions:
            commands.append(HoldVersions(project=project, versions=saved.held_versions))
        await self._store.log.execute(*commands, cause=cause)

    async def start(self, names: Sequence[str], cause: Cause) -> dict[str, str]:
        """Start each container after those that it needs, and return why some do not run, by their names."""
        store = self._store
        states = [state for state in map(store.views.containers.find, names) if not has_completed(state)]
        graph, dependencies = DependencyGraph(store.views.containers), DependencyWait(store, DEPENDENCY_S)
        tried = {state.container_id: trio.Event() for state in states}
        failures = {}

        async def start(state: ContainerState) -> None:
            for needed in graph.dependencies(state):
                if needed.container_id in tried and needed.readiness is not Readiness.CIRCULAR:
                    await tried[needed.container_id].wait()
            try:
                if problem := await dependencies.wait(state):
                    failures[state.name] = problem
                else:
                    await self._tools.start(state, cause)
            except (Rejected, DriverError) as error:
                failures[state.name] = error.message
            tried[state.container_id].set()

        async with trio.open_nursery() as nursery:
            for state in states:
                nursery.start_soon(start, state)
        await trio.sleep(OBSERVATION_S)
        for before, now in ((state, store.container(state.container_id)) for state in states):
            if now.exits > before.exits and not has_completed(now):
                failures.setdefault(before.name, "it has exited" + ("" if now.alive else f" with code {now.exit_code}"))
        return failures
