"""The engine's part in `docker backup`: it takes a snapshot, keeps it while the client uploads, and records the result.

A run is one backup of one project, and lasts as long as the client's request stays open. If the client is
killed, the engine removes the snapshot and records the backup as failed. The snapshot of a good backup stays as the
base of the next, which then copies only the files that have changed.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Annotated

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.backup import EndBackup, Group, WatchBackups, unfinished_restore
from engine.aggregates.catalog import BACKUP, UPGRADE
from engine.aggregates.decider import Cause
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.values.volume.path_info import Zone
from engine.drivers.interfaces.snapshots import Progress, SnapshotReader
from engine.eventlog.store import StateStore
from engine.formats.project.inventory import LeftOut, Purpose
from engine.formats.project.messages import BackupPlan
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.background import background_nursery
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.printable import printable, without_credentials
from engine.operations.backup.containers import BackupContainers
from engine.operations.backup.groups import next_group
from engine.operations.project.snapshots import ProjectSnapshots
from engine.operations.project.survey import Survey, SurveyRequest
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.project.backup_scopes import Scope, left_out
from engine.planning.project.redirects import writable_folders
from engine.planning.project.refusals import undecided
from engine.planning.project.services import WantedService
from engine.planning.snapshot import timestamp_of
from engine.planning.upgrade.tags import TIME_NS_MAX

HEARTBEAT_S = 1.0
"""Only a write shows that the client has gone."""
KEEP_NS = 8 * 86_400 * SECOND_NS
"""How long a snapshot stays if no further run replaces it."""
REMOVAL_S = 30.0
FAILURE_LENGTH_MAX = 1500

Emit = Callable[[object], Awaitable[None]]


class BackupRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What `docker backup` is to save.

    Attributes:
        folder: The absolute path of the project's folder; "" if its files are not on this host.
        files: The absolute paths of the Compose files, and of the single files that they name.
        excluded: The values of `--exclude`, as `SurveyRequest` takes them.
        is_for_all: The run is a part of `docker backup --all`, so `excluded` may be about other projects.
        every: The interval at which backups are due, in ns; 0 keeps the interval that was set before.
    """

    services: dict[str, WantedService] = {}
    folder: str = ""
    files: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    is_for_all: bool = False
    every: Annotated[int, msgspec.Meta(ge=0, le=TIME_NS_MAX)] = 0

    def survey_of(self, project: str) -> SurveyRequest:
        return SurveyRequest(
            project, Purpose.BACKUP, self.services, self.files, self.folder, self.excluded, self.is_for_all
        )


class BackupReport(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The client's report of how a backup has ended: the id of the new backup, or an error message.

    `run` is the id that the engine gave the client at the start. It is "" if the backup failed before that.
    """

    run: str = ""
    backup_id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{0,64}$")] = ""
    failure: str = ""
    every: Annotated[int, msgspec.Meta(ge=0, le=TIME_NS_MAX)] = 0


@dataclasses.dataclass
class _Run:
    """A backup in progress.

    Attributes:
        report: How it ends.
        snapshot_name: The name of its snapshots, once it has one.
        scope: Cancelled when the client has given that report.
        ended: Set when the snapshot is removed and the end is recorded.
    """

    run_id: str
    report: BackupReport = BackupReport(failure="`docker backup` was interrupted")  # noqa: RUF009 - it is frozen
    group: Group | None = None
    undecided: tuple[str, ...] = ()
    snapshot_name: str = ""
    scope: trio.CancelScope = dataclasses.field(default_factory=trio.CancelScope)
    ended: trio.Event = dataclasses.field(default_factory=trio.Event)


class BackupRuns:
    """Runs one backup at a time for each project. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        projects: ProjectSnapshots,
        snapshots: SnapshotOperations,
        files: SnapshotReader,
        containers: BackupContainers,
    ) -> None:
        self._store = store
        self.containers = containers
        self.projects = projects
        self._snapshots = snapshots
        self._files = files
        self._runs: dict[str, _Run] = {}

    async def run(self, project: str, request: BackupRequest, emit: Emit, cause: Cause) -> None:
        """Take a project's snapshot for a backup, and keep it until the client calls `report` or disconnects.

        `emit` sends progress messages to the client. They are described in docs/reference/api-extensions.md.
        """
        if project in self._runs:
            raise Rejected(Reason.CONFLICT, f"another backup of {project} is in progress")
        run = self._runs[project] = _Run(self._store.entropy.hex_id())
        try:
            with run.scope:
                await emit({"Run": run.run_id})
                await self._watch(project, request.every, cause)
                async with background_nursery() as nursery:
                    nursery.start_soon(_beat, emit)
                    await self._take(project, request, run, emit, cause)
                    await emit({"Snapshots": self._locations(project, run.snapshot_name)})
                    await trio.sleep_forever()
        except (Rejected, DriverError) as error:
            run.report = BackupReport(failure=error.message)
            raise
        finally:
            with trio.CancelScope(shield=True):
                await self._end(project, run, cause)

    async def plan(self, project: str, request: BackupRequest) -> BackupPlan:
        """Return what a backup would save, with the sizes. It makes the same checks, and changes nothing."""
        survey = await self.projects.survey(request.survey_of(project))
        return replace(await self._plan_of(survey, _Run("")), sizes=await self.projects.surveyor.sizes(survey))

    async def left_out(self, scopes: Mapping[str, Scope]) -> dict[str, LeftOut]:
        """Return the volumes and the writable binds that no project has, without those that are no data."""
        found = left_out(scopes, self._store.views)
        for path in [name for name in found if name.startswith("/") and found[name] is LeftOut.SHORT_LIVED]:
            with suppress(DriverError):
                if (await self._files.examine(path, await self._files.real_path(path))).zone is Zone.NO_DATA:
                    del found[path]
        return found

    async def report(self, project: str, report: BackupReport, cause: Cause) -> None:
        """Record whether a backup has succeeded. If its run is still open, end the run.

        A failure report for a run that has already ended is ignored if the project's last backup is recorded as failed.
        """
        if not (report.failure or report.backup_id):
            raise Rejected(Reason.INVALID, "a report needs `BackupId` or `Failure`")
        await self._watch(project, report.every, cause)
        if (run := self._runs.get(project)) is not None and run.run_id == report.run:
            run.report = report
            run.scope.cancel()
            await run.ended.wait()
        elif not (
            report.run and report.failure and (state := self._store.views.backups.get(project)) and state.failure
        ):
            await self._record(project, _Run("", report), cause)

    async def _watch(self, project: str, every_ns: int, cause: Cause) -> None:
        watch = WatchBackups(project=project, at=self._store.clock.now_ns(), every_ns=every_ns)
        await self._store.log.execute(watch, cause=cause)

    async def _end(self, project: str, run: _Run, cause: Cause) -> None:
        try:
            with trio.move_on_after(REMOVAL_S), suppress(Rejected, DriverError):  # They expire in any case.
                await self._keep_only_base(project, run, cause)
            with suppress(DriverError):  # It is recorded as soon as the log can be written.
                await self._record(project, run, cause)
        finally:
            del self._runs[project]
            run.ended.set()

    async def _record(self, project: str, run: _Run, cause: Cause) -> None:
        failure = printable(without_credentials(run.report.failure[:FAILURE_LENGTH_MAX])).rstrip(".")
        end = EndBackup(
            project=project,
            at=self._store.clock.now_ns(),
            backup_id=run.report.backup_id,
            failure=failure,
            undecided=run.undecided,
            group=run.group or self._store.log.state(BACKUP, project).group,
        )
        await self._store.record_outcome(end, cause=cause)

    def _own_snapshots(self, project: str) -> list[SnapshotState]:
        of_backups = (snapshot for snapshot in self._store.views.snapshots.all_ready() if snapshot.spec.is_for_backup)
        return [snapshot for snapshot in of_backups if snapshot.spec.project and snapshot.spec.project.name == project]

    def _locations(self, project: str, name: str) -> dict[str, dict[str, str]]:
        taken = (snapshot for snapshot in self._own_snapshots(project) if snapshot.name == name)
        return {
            snapshot.volume: {"Name": name, "Path": self._files.location(snapshot.spec.snapshot_id)}
            for snapshot in taken
        }

    async def _keep_only_base(self, project: str, run: _Run, cause: Cause) -> None:
        """Remove a project's snapshots for backups, except the base of the next backup if there is plenty of room.

        That is this run's snapshot if it has succeeded, and otherwise the one before. It is kept only if twice its size
        stays free, which an upgrade needs for its own snapshot and its rollback.
        """
        own = self._own_snapshots(project)
        has_succeeded = not run.report.failure
        candidates = [snapshot for snapshot in own if (snapshot.name == run.snapshot_name) == has_succeeded]
        newest = max(candidates, key=lambda snapshot: snapshot.taken_at, default=None)
        base = [snapshot for snapshot in candidates if newest and snapshot.name == newest.name]
        if base and await self._files.free_bytes() < 2 * sum(snapshot.size_bytes for snapshot in base):
            base = []
        if unneeded := [snapshot for snapshot in own if snapshot not in base]:
            await self._snapshots.remove(unneeded, cause)

    async def _take(self, project: str, request: BackupRequest, run: _Run, emit: Emit, cause: Cause) -> None:
        """Take a snapshot during which no upgrade was open, if the project has data."""
        store = self._store
        if project in store.views.backups.unfinished_restores():
            raise Rejected(Reason.CONFLICT, unfinished_restore(project))
        while True:
            if store.log.state(UPGRADE, project).is_locked:
                await emit({"Status": f"Waiting for the upgrade or rollback of {project}."})
                await store.pump.until(UPGRADE, project, lambda state: not state.is_locked)
            before = store.log.state(UPGRADE, project)
            try:
                await self._take_once(project, request, run, emit, cause)
            except Rejected, DriverError:
                if store.log.state(UPGRADE, project) == before:
                    raise
            else:
                if not before.is_locked and store.log.state(UPGRADE, project) == before:
                    return

    async def _take_once(self, project: str, request: BackupRequest, run: _Run, emit: Emit, cause: Cause) -> None:
        run.snapshot_name = ""
        survey = await self.projects.survey(request.survey_of(project))
        plan = await self._plan_of(survey, run)
        await emit({"Plan": replace(plan, containers=await self.containers.describe(survey.containers))})
        if sources := [tree.source for tree in survey.snapshot_trees]:
            earlier = (snapshot.volume for snapshot in self._own_snapshots(project))
            run.snapshot_name = self._snapshots.new_name("backup-", [*sources, *earlier])
            await emit({"Status": f"Taking a snapshot of {project}."})
            terms = SnapshotTerms(KEEP_NS, is_for_backup=True)
            await self.projects.take(survey, run.snapshot_name, terms, Progress(), cause)

    async def _plan_of(self, survey: Survey, run: _Run) -> BackupPlan:
        store, project = self._store, survey.request.project
        new_name = f"{timestamp_of(store.clock.now_ns())[:8]}-{run.run_id[:6]}"
        last = store.log.state(BACKUP, project).group
        run.group = await next_group(survey.inventory, last, new_name, self._files, store.views)
        run.undecided = tuple(map(printable, undecided(survey.inventory)))
        held = store.log.state(UPGRADE, project).held_versions
        return BackupPlan(
            inventory=survey.inventory,
            undecided=run.undecided,
            group=run.group.name,
            lost=tuple(source.name for source in run.group.lost),
            mount_points=sorted({point for source in run.group.sources for point in source.mount_points}),
            held_images=sorted({image_id for version in held for image_id in version.images.values()}),
            writable_folders=writable_folders(store.views),
            other_projects={path: name for path, name in survey.facts.foreign.items() if path.startswith("/")},
        )


async def _beat(emit: Emit) -> None:
    while True:
        await emit({})
        await trio.sleep(HEARTBEAT_S)
