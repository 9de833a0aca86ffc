"""What `docker upgrade` asks for: whether to update a project, and what has become of the update."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import Deployment, Findings, ReportUpgrade
from engine.aggregates.values.container.compose import service_of
from engine.aggregates.values.labels import ON_FAILED_UPDATE_LABEL, SKIP, SNAPSHOT_LABEL
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.container.status import is_stopped
from engine.planning.rollback.findings import not_updated, notes_on
from engine.planning.rollback.interruptions import interrupted
from engine.planning.rollback.members import data_of, without_excluded
from engine.planning.rollback.upgrades import Stage, Upgrade, UpgradeProgress, UpgradeRequest, progress_of
from engine.planning.snapshot import data_in, writes_to

POLL_S = 0.5
FAILURE_LENGTH_MAX = 2000
_TRIAL = SnapshotTerms(keep_for_ns=3600 * SECOND_NS)
"""A trial snapshot is removed at once. It expires only if the request is interrupted."""


class Advice(NamedTuple):
    """Whether to run `compose up`, and for which services.

    Attributes:
        deployment: The number of the current deployment.
        selected: The services of the parts that the user has asked for.
        services: The selected services that are for `compose up`.
        changed: The services that it would add or replace.
        findings: What the run is to report at its end.
        refusal: Why the update must not begin, or "".
        failure: Which parts are left out and why, if that fails the run; or "".
        notes: Sentences about what is left out without a failure.
    """

    deployment: int = 0
    selected: Collection[str] = ()
    services: Collection[str] = ()
    changed: Collection[str] = ()
    findings: Findings = Findings()
    refusal: str = ""
    failure: str = ""
    notes: Sequence[str] = ()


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

    async def check(self, name: str, request: UpgradeRequest, cause: Cause) -> Advice:
        """Find out which of its services a project may get now."""
        views = self._store.views
        scope = f"project/{name}"
        await self._history.observe(scope, cause)
        if (history := views.deployments.get(scope)) is None:
            if all(map(is_stopped, views.containers.of_scope(scope))):
                return Advice(findings=Findings(skipped=f"{name} is down"))
            return Advice(refusal=f"with undo turned off, only a project with {ON_FAILED_UPDATE_LABEL} gets a verdict")
        upgrade = Upgrade(history, request, views, self._history.now())
        advice = Advice(history.current.number, upgrade.selected)
        if history.rollback:
            return advice._replace(refusal="a rollback is in progress")
        if findings := upgrade.reason_to_leave():
            return advice._replace(findings=findings)
        refusal = upgrade.refusal()
        has_snapshot = any(request.services[service].labels.get(SNAPSHOT_LABEL) != SKIP for service in upgrade.changed)
        if has_snapshot and not refusal and not request.dry_run:
            try:
                labels = {f"{name}/{service}": request.services[service].labels for service in upgrade.changed}
                await self._try_snapshot(without_excluded(history.current, labels, views), labels.keys(), cause)
            except (Rejected, DriverError) as error:
                refusal = f"the snapshot cannot be taken: {error.message}"
        return advice._replace(
            services=upgrade.services,
            changed=upgrade.changed,
            findings=Findings(left_out=upgrade.left_out),
            refusal=refusal,
            failure=not_updated(name, upgrade.left_out, is_whole=not upgrade.services),
            notes=list(notes_on(upgrade.broken)),
        )

    async def _try_snapshot(self, current: Deployment, changed: Collection[str], cause: Cause) -> None:
        """Take a snapshot and remove it, because only a copy shows that every file can be read and has room."""
        views = self._store.views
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

    def has_stopped_containers(self, name: str) -> bool:
        """Return whether an update has stopped containers that it has neither replaced nor started again."""
        states = interrupted(self._history.state(f"project/{name}"), self._store.views, self._history.now())
        return any(state.has_been_started for state in states)

    async def report(self, name: str, failure: str, findings: Findings, cause: Cause) -> None:
        """Record the end of a run. `failure` is "" if it has succeeded."""
        store = self._store
        command = ReportUpgrade(
            scope=f"project/{name}", at=store.clock.now_ns(), failure=failure[:FAILURE_LENGTH_MAX], findings=findings
        )
        await store.log.execute(command, cause=cause)
