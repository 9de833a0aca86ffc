"""What `docker upgrade` asks for: whether to update a project, and what has become of the update."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause
from engine.aggregates.deployment import Deployment, NoteUpgrade, ReportUpgrade, Verdict
from engine.aggregates.values.container.compose import service_of
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.labels import ON_FAILED_UPDATE_LABEL, SKIP, SNAPSHOT_LABEL
from engine.aggregates.values.upgrade import Findings
from engine.drivers.interfaces.registry import Credentials
from engine.drivers.interfaces.snapshots import Progress
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError, Reason, Rejected
from engine.operations.deployments.history import DeploymentHistory
from engine.operations.deployments.reporter import UpdateReporter
from engine.operations.deployments.tags import TagChecks
from engine.operations.image.delete import ImageRemovals
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.container.status import is_stopped
from engine.planning.rollback.findings import not_asked, not_updated, notes_on
from engine.planning.rollback.interruptions import interrupted
from engine.planning.rollback.members import data_of, without_excluded
from engine.planning.rollback.tags import Answer, Problem
from engine.planning.rollback.unmarked import WAYS_OUT
from engine.planning.rollback.upgrades import Stage, Upgrade, UpgradeProgress, progress_of
from engine.planning.rollback.wanted import UpgradeRequest, old_images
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
        broken: The services of the unchanged parts that are left out because they are in trouble.
        findings: What the run is to report at its end.
        refusal: Why the update must not begin, or "".
        failure: What is left out or could not be asked, if that fails the run; or "".
        notes: Sentences about the other findings.
        registries: The host names of the registries that a check with `ask` would ask.
        answers: The answers of the registries, for the next check.
        pins: For each of `services`, the names with digests by which its images are pulled, by their names in the file.
    """

    deployment: int = 0
    selected: Collection[str] = ()
    services: Collection[str] = ()
    changed: Collection[str] = ()
    broken: Collection[str] = ()
    findings: Findings = Findings()
    refusal: str = ""
    failure: str = ""
    notes: Sequence[str] = ()
    registries: Collection[str] = ()
    answers: Mapping[str, Answer] = {}
    pins: Mapping[str, Mapping[str, str]] = {}


class UpgradeOperations:
    """The requests of `docker upgrade`, by the name of a Compose project. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        history: DeploymentHistory,
        snapshots: SnapshotOperations,
        tags: TagChecks,
        image_removals: ImageRemovals,
        reporter: UpdateReporter,
        *,
        can_pause: bool,
    ) -> None:
        self._store = store
        self._history = history
        self._snapshots = snapshots
        self._tags = tags
        self._image_removals = image_removals
        self.reporter = reporter
        self._can_pause = can_pause

    @property
    def engine_started_at(self) -> int:
        """The time of this engine's start, in ns, by which a client notices that it was interrupted."""
        return self._history.timeline.origin

    async def check(
        self, name: str, request: UpgradeRequest, credentials: Mapping[str, Credentials], cause: Cause
    ) -> Advice:
        """Find out which of its services a project may get now. `credentials` are by registry."""
        views = self._store.views
        scope = f"project/{name}"
        errors: Sequence[str] = ()
        if request.ask and (history := views.deployments.get(scope)):
            upgrade = Upgrade(history, request, views, self._history.now())
            names = upgrade.images.to_ask(upgrade.selected)
            answers, errors = await self._tags.ask(scope, request, names, credentials, cause)
            request = replace(request, answers=answers)
        advice = await self._advise(name, request, cause)
        findings = replace(advice.findings, is_dry_run=request.dry_run)
        unreachable = [image for image, answer in request.answers.items() if answer.problem is Problem.UNREACHABLE]
        if request.dry_run:
            failure = not_asked(unreachable)
        else:
            failure = not_updated(name, findings.left_out, is_whole=not advice.services)
        notes = (*errors, *notes_on(findings, advice.broken))
        return advice._replace(findings=findings, failure=failure, notes=notes, answers=request.answers)

    async def _advise(self, name: str, request: UpgradeRequest, cause: Cause) -> Advice:
        views = self._store.views
        scope = f"project/{name}"
        await self._history.observe(scope, cause)
        if (history := views.deployments.get(scope)) is None:
            if all(map(is_stopped, views.containers.of_scope(scope))):
                return Advice(findings=Findings(skipped=f"{name} is down"))
            return Advice(refusal=f"with undo turned off, only a project with {ON_FAILED_UPDATE_LABEL} gets a verdict")
        upgrade = Upgrade(history, request, views, self._history.now())
        if history.rollback:
            return Advice(history.current.number, refusal="a rollback is in progress")
        if findings := upgrade.reason_to_leave():
            return Advice(history.current.number, findings=findings)
        for problem in await self._snapshots.shares_among(upgrade.data_to_restore()):
            return Advice(history.current.number, refusal=f"it could not be taken back, because {problem}; {WAYS_OUT}")
        advice = Advice(
            deployment=history.current.number,
            selected=upgrade.selected,
            services=upgrade.services,
            changed=upgrade.changed,
            broken=upgrade.broken,
            findings=upgrade.findings(),
            refusal=upgrade.refusal(),
            registries={parse(image).domain for image in upgrade.images.to_ask(upgrade.selected)},
            pins={service: upgrade.images.pins(service) for service in sorted(upgrade.services)},
        )
        if request.preview or request.dry_run:
            return advice
        await self._note_images(scope, upgrade.images.pulled_or_replaced(upgrade.selected, upgrade.changed), cause)
        has_snapshot = any(request.services[service].labels.get(SNAPSHOT_LABEL) != SKIP for service in upgrade.changed)
        try:
            if has_snapshot and not advice.refusal:
                labels = {f"{name}/{service}": request.services[service].labels for service in upgrade.changed}
                await self._try_snapshot(without_excluded(history.current, labels, views), labels.keys(), cause)
        except (Rejected, DriverError) as error:
            return advice._replace(refusal=f"the snapshot cannot be taken: {error.message}")
        return advice

    async def _note_images(self, scope: str, image_ids: Collection[str], cause: Cause) -> None:
        """Add images to those that were pulled or replaced, and forget the removed ones."""
        noted = self._history.state(scope).noted
        images = filter(None, map(self._store.views.images.get, sorted({*noted.images, *image_ids})))
        command = NoteUpgrade(scope=scope, tags=noted.tags, images=tuple(image.image_id for image in images))
        await self._store.log.execute(command, cause=cause)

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

    async def report(self, name: str, failure: str, findings: Findings, cause: Cause) -> list[ImageID]:
        """Record the end of a run, and return the old images that are removed then. `failure` is "" for a success."""
        store = self._store
        scope = f"project/{name}"
        failure = failure[:FAILURE_LENGTH_MAX]
        command = ReportUpgrade(scope=scope, at=store.clock.now_ns(), failure=failure, findings=findings)
        await self.reporter.end_run(command, cause)
        history = store.views.deployments.get(scope)
        # A part that is left out for months must not keep the old images of the others.
        has_deployed = not (findings.is_dry_run or findings.skipped) and (not failure or findings.left_out)
        if not (has_deployed and history and history.current.verdict is Verdict.GOOD):
            return []
        removed = [each for each in old_images(history) if await self._image_removals.remove_superseded(each, cause)]
        await self._note_images(scope, (), cause)
        return removed
