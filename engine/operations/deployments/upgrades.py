"""What `docker upgrade` asks for: whether to update a project, and what has become of the update."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import HistoryState, ReportUpgrade
from engine.aggregates.values.container.compose import service_of
from engine.aggregates.values.labels import ON_FAILED_UPDATE_LABEL, SKIP, SNAPSHOT_LABEL
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.container.status import is_stopped
from engine.planning.rollback.members import data_of
from engine.planning.rollback.upgrades import Stage, Upgrade, UpgradeProgress, WantedService, progress_of
from engine.planning.snapshot import data_in, writes_to

POLL_S = 0.5
FAILURE_LENGTH_MAX = 2000
_TRIAL = SnapshotTerms(keep_for_ns=3600 * SECOND_NS)
"""A trial snapshot is removed at once. It expires only if the request is interrupted."""


class Advice(NamedTuple):
    """Whether to run `compose up`.

    Attributes:
        deployment: The number of the current deployment.
        changed: The services that it would add or replace.
        leave: Why the project is to be left alone, which is no failure; or "".
        refusal: Why the update must not begin, or "".
    """

    deployment: int = 0
    changed: tuple[str, ...] = ()
    leave: str = ""
    refusal: str = ""


class UpgradeOperations:
    """The requests of `docker upgrade`, by the name of a Compose project. Methods raise Rejected and DriverError."""

    def __init__(
        self, store: StateStore, history: DeploymentHistory, snapshots: SnapshotOperations, *, can_pause: bool
    ) -> None:
        self._store = store
        self._history = history
        self._snapshots = snapshots
        self._can_pause = can_pause

    @property
    def engine_started_at(self) -> int:
        """The time of this engine's start, in ns, by which a client notices that it was interrupted."""
        return self._history.timeline.origin

    async def check(
        self, name: str, wanted: Mapping[str, WantedService], cause: Cause, *, retry: bool, inactive: Collection[str]
    ) -> Advice:
        """Find out whether a project may get these services.

        Args:
            name: The project.
            wanted: The services of its Compose file. Without any, this only tells whether the project is down.
            cause: The request.
            retry: Allow an update that a rollback has taken back.
            inactive: The services of its inactive profiles.
        """
        views = self._store.views
        scope = f"project/{name}"
        await self._history.observe(scope, cause)
        if (history := views.deployments.get(scope)) is None:
            if all(map(is_stopped, views.containers.of_scope(scope))):
                return Advice(leave=f"{name} is down")
            return Advice(refusal=f"with undo turned off, only a project with {ON_FAILED_UPDATE_LABEL} gets a verdict")
        upgrade = Upgrade(history, wanted, views)
        changed = tuple(sorted(service.partition("/")[2] for service in upgrade.changed))
        advice = Advice(history.current.number, changed)
        if history.rollback:
            return advice._replace(refusal="a rollback is in progress")
        if reason := upgrade.reason_to_leave(self._history.now(), inactive):
            return advice._replace(leave=reason)
        if paused := upgrade.paused_container():
            return advice._replace(refusal=f"{paused} is paused, so `docker compose up` would fail; unpause it")
        if not retry and (repeated := upgrade.repeated_services()):
            problem = f"{', '.join(repeated)} would get the version that was rolled back"
            return advice._replace(refusal=f"{problem}; `docker upgrade --retry` tries it again")
        try:
            if any(wanted[service].labels.get(SNAPSHOT_LABEL) != SKIP for service in changed):
                await self._try_snapshot(history, upgrade.changed, cause)
        except (Rejected, DriverError) as error:
            return advice._replace(refusal=f"the snapshot cannot be taken: {error.message}")
        return advice

    async def _try_snapshot(self, history: HistoryState, changed: Collection[str], cause: Cause) -> None:
        """Take a snapshot and remove it, because only a copy shows that every file can be read and has room."""
        views = self._store.views
        current = history.current
        sources = await self._snapshots.existing(data_of(current, (), views), required=current.marked)
        if not self._can_pause:  # The data can be copied only after the update has stopped its writers.
            for state in views.containers:
                stays = state.alive and service_of(state.config.labels) not in changed
                if stays and any(writes_to(state, data_in(source), views) for source in sources):
                    raise Rejected(Reason.CONFLICT, f"an engine without cgroups cannot pause {state.name}")
        elif sources:
            name = self._snapshots.new_name("trial-", [source.name for source in sources])
            references = await self._snapshots.create(sources, name, Progress(), cause, _TRIAL)
            await self._snapshots.remove(list(filter(None, map(views.snapshots.ready, references))), cause)

    async def progress(self, name: str, since: int, seen: str) -> UpgradeProgress:
        """Return the progress of an update, as soon as it has ended or its message is not `seen`.

        `since` is the number of the deployment before `compose up`.
        """
        views = self._store.views
        scope = f"project/{name}"
        await self._history.observe(scope)
        while (history := views.deployments.get(scope)) is not None:
            progress = progress_of(history, since, views, self._history.now())
            if progress.stage is not Stage.WAITING or progress.message != seen:
                return progress
            await trio.sleep(POLL_S)
        raise Rejected(Reason.NOT_FOUND, f"the project {name} has no deployment")

    def last_attempt(self, name: str) -> int:
        """Return the number of a project's current deployment, or of a later update whose snapshot has failed."""
        return self._history.state(f"project/{name}").next_number - 1

    async def report(self, name: str, failure: str, cause: Cause) -> None:
        """Record why an upgrade has failed, or with "" that it has succeeded."""
        command = ReportUpgrade(scope=f"project/{name}", failure=failure[:FAILURE_LENGTH_MAX])
        await self._store.log.execute(command, cause=cause)
