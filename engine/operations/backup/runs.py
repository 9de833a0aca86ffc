"""The engine's part in `docker backup`: it takes a snapshot, keeps it while the client uploads, and records the result.

A run is one backup of one Compose project, and lasts as long as the client's request stays open. If the client is
killed, the engine removes the snapshot and records the backup as failed.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import permutations
from typing import Annotated

import msgspec
import trio

from engine.aggregates.backup import EndBackup, MountPoints, WatchBackups, unfinished_restore
from engine.aggregates.catalog import UPGRADE
from engine.aggregates.decider import Cause
from engine.aggregates.values.volume.folders import Data, Folder, Volume, is_within
from engine.drivers.interfaces.snapshots import PathKind, Progress, SnapshotReader
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.background import background_nursery
from engine.lib.errors import DriverError, Reason, Rejected
from engine.lib.printable import printable, without_credentials
from engine.operations.backup.data import Inventory, ProjectSnapshots
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.snapshot import data_in
from engine.planning.upgrade.tags import TIME_NS_MAX
from engine.planning.upgrade.wanted import WantedService
from engine.reactors.volume.freezing import DuringPause, wait_for_snapshots

HEARTBEAT_S = 1.0
"""Only a write shows that the client has gone."""
PAUSE_S_MAX = 60.0
"""How long containers stay paused while the client copies single files."""
KEEP_NS = 7 * 86_400 * SECOND_NS
"""How long the snapshot stays if the engine dies during a run, and no further run removes it."""
REMOVAL_S = 30.0
FAILURE_LENGTH_MAX = 1500
_PREFIX = "backup-"

Emit = Callable[[object], Awaitable[None]]


class BackupRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What `docker backup` is to save.

    Attributes:
        folder: The absolute path of the project's folder.
        files: The absolute paths of the Compose files.
        excluded: Paths on the host or in containers. The client normally also copies the volumes and folders that a
            label leaves out of the snapshot. Those at one of these paths are not saved at all, and need not exist.
        every: The interval at which backups are due, in ns; 0 keeps the interval that was set before.
    """

    services: dict[str, WantedService] = {}
    folder: str = ""
    files: tuple[str, ...] = ()
    excluded: tuple[str, ...] = ()
    every: Annotated[int, msgspec.Meta(ge=0, le=TIME_NS_MAX)] = 0


class BackupReport(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The client's report of how a backup has ended: the id of the new backup, or an error message.

    `run` is the id that the engine gave the client at the start. It is "" if the backup failed before that.
    """

    run: str = ""
    backup_id: Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{0,64}$")] = ""
    failure: str = ""
    every: Annotated[int, msgspec.Meta(ge=0, le=TIME_NS_MAX)] = 0


class Sources(msgspec.Struct, kw_only=True, rename="pascal"):
    """The volumes and host paths that a Compose project mounts, grouped by how a backup treats them.

    Attributes:
        containers: The ids of the project's containers.
        data: The volumes and folders in the snapshot.
        left_out: The volumes and folders that a label excludes from the snapshot. The client copies them while they are
            in use.
        excluded: The volumes and folders that are neither in the snapshot nor copied, each with the paths at which
            containers mount it.
        files: Bind mounts of single files, and whether the project can write each.
        read_only: The volumes and folders that the project mounts only read-only.
        system: System paths.
        unused: The project's volumes that no service mounts.
        held_images: The ids of the images in the versions that `docker upgrade` has rolled back.
    """

    containers: list[str]
    data: list[str]
    unused: list[str]
    left_out: list[str] = []
    excluded: dict[str, list[str]] = {}
    files: dict[str, bool] = {}
    read_only: list[str] = []
    system: list[str] = []
    held_images: list[str] = []


@dataclasses.dataclass
class _Run:
    """A backup in progress.

    Attributes:
        report: How it ends.
        mount_points: The mount points of the folders that it saves.
        scope: Cancelled when the client has given that report.
        copied: Set when the client has copied the single files.
        ended: Set when the snapshot is removed and the end is recorded.
    """

    run_id: str
    report: BackupReport = BackupReport(failure="`docker backup` was interrupted")  # noqa: RUF009 - it is frozen
    mount_points: MountPoints = dataclasses.field(default_factory=dict)
    scope: trio.CancelScope = dataclasses.field(default_factory=trio.CancelScope)
    copied: trio.Event = dataclasses.field(default_factory=trio.Event)
    ended: trio.Event = dataclasses.field(default_factory=trio.Event)


class BackupRuns:
    """Runs one backup at a time for each project. Methods raise Rejected and DriverError."""

    def __init__(
        self, store: StateStore, projects: ProjectSnapshots, snapshots: SnapshotOperations, files: SnapshotReader
    ) -> None:
        self._store = store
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
                    await emit({"Snapshot": await self._take(project, request, run, emit, cause)})
                    await trio.sleep_forever()
        except (Rejected, DriverError) as error:
            run.report = BackupReport(failure=error.message)
            raise
        finally:
            with trio.CancelScope(shield=True):
                await self._end(project, run, cause)

    def resume(self, project: str, run_id: str) -> None:
        """Let the containers that a backup has paused continue.

        Single files that are bind-mounted cannot be in a snapshot. So the client copies the writable ones itself while
        the containers are paused, and then calls this.
        """
        if (run := self._runs.get(project)) is not None and run.run_id == run_id:
            run.copied.set()

    async def report(self, project: str, report: BackupReport, cause: Cause) -> None:
        """Record whether a backup has succeeded. If its run is still open, end the run and remove its snapshot.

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
            await self._record(project, report, self._last_mount_points(project), cause)

    async def kinds(self, paths: Sequence[str]) -> dict[str, str]:
        """Return what each path of the host is: `folder`, `file`, `system` or `missing`.

        This first waits for any snapshot restore that is overwriting one of the paths. The engine completes such a
        restore even if its client was interrupted, and the caller must not write there in the meantime.
        """
        await wait_for_snapshots(self._store, list(map(Folder, paths)))
        return {path: (await self._files.kind_of(path)).name.lower() for path in paths}

    async def _watch(self, project: str, every_ns: int, cause: Cause) -> None:
        watch = WatchBackups(project=project, at=self._store.clock.now_ns(), every_ns=every_ns)
        await self._store.log.execute(watch, cause=cause)

    async def _end(self, project: str, run: _Run, cause: Cause) -> None:
        try:
            with trio.move_on_after(REMOVAL_S), suppress(Rejected, DriverError):  # They expire in any case.
                await self._remove_snapshots(project, cause)
            with suppress(DriverError):  # It is recorded as soon as the log can be written.
                await self._record(project, run.report, run.mount_points, cause)
        finally:
            del self._runs[project]
            run.ended.set()

    async def _record(self, project: str, report: BackupReport, mount_points: MountPoints, cause: Cause) -> None:
        failure = printable(without_credentials(report.failure[:FAILURE_LENGTH_MAX])).rstrip(".")
        end = EndBackup(
            project=project,
            at=self._store.clock.now_ns(),
            backup_id=report.backup_id,
            failure=failure,
            mount_points=mount_points,
        )
        await self._store.record_outcome(end, cause=cause)

    async def _remove_snapshots(self, project: str, cause: Cause) -> None:
        ready = self._store.views.snapshots.all_ready()
        of_backups = (
            snapshot for snapshot in ready if snapshot.name.startswith(_PREFIX) and snapshot.spec.keep_for_ns == KEEP_NS
        )
        if own := [
            snapshot for snapshot in of_backups if snapshot.spec.project and snapshot.spec.project.name == project
        ]:
            await self._snapshots.remove(own, cause)

    async def _take(self, project: str, request: BackupRequest, run: _Run, emit: Emit, cause: Cause) -> str:
        """Return the name of a snapshot during which no upgrade was open; "" if the project has no data."""
        store = self._store
        if project in store.views.backups.unfinished_restores():
            raise Rejected(Reason.CONFLICT, unfinished_restore(project))
        while True:
            await self._remove_snapshots(project, cause)
            if store.log.state(UPGRADE, project).is_locked:
                await emit({"Status": f"Waiting for the upgrade or rollback of {project}."})
                await store.pump.until(UPGRADE, project, lambda state: not state.is_locked)
            before = store.log.state(UPGRADE, project)
            try:
                name = await self._take_once(project, request, run, emit, cause)
            except (Rejected, DriverError):
                if store.log.state(UPGRADE, project) == before:
                    raise
            else:
                if not before.is_locked and store.log.state(UPGRADE, project) == before:
                    return name

    async def _take_once(self, project: str, request: BackupRequest, run: _Run, emit: Emit, cause: Cause) -> str:
        inventory = await self.projects.inventory(project, request.services, request.files)
        _check_coverage(inventory)
        sources = await self._sources(inventory, request.excluded)
        run.mount_points = await self._checked_mount_points(project, sources, request)
        await emit({"Sources": sources})
        if not sources.data:
            return ""
        written = [Folder(path) for path, is_writable in sources.files.items() if is_writable]
        during_pause = DuringPause(written, partial(_let_client_copy, run, emit)) if written else None
        name = self._snapshots.new_name(_PREFIX, sources.data)
        await emit({"Status": f"Taking a snapshot of {project}."})
        await self.projects.take(inventory, name, SnapshotTerms(KEEP_NS, during_pause=during_pause), Progress(), cause)
        return name

    def _last_mount_points(self, project: str) -> MountPoints:
        state = self._store.views.backups.get(project)
        return state.mount_points if state else {}

    async def _checked_mount_points(self, project: str, sources: Sources, request: BackupRequest) -> MountPoints:
        """Return the mount points to remember after this backup. Raises Rejected if a remembered one is gone.

        Containers start on the empty folder below a missing disk, so nothing else shows that their files are absent.
        The mount points of what this run excludes stay remembered.
        """
        remembered = dict(self._last_mount_points(project))
        for folder in (name for name in (request.folder, *sources.data, *sources.left_out) if name.startswith("/")):
            present = await self._files.mount_points_of(folder)
            gone = [point for point in remembered.get(folder, ()) if point not in present]
            excluded = [Folder(path) for path in request.excluded if path.startswith(f"{folder}/")]
            for point in gone:
                if not any(is_within(Folder(point), path) for path in excluded):
                    problem = f"the last backup had files of {folder} from a disk at {point}, which is not mounted now"
                    remedy = f"if the disk is gone for good, run `docker backup reset {project}`"
                    raise Rejected(Reason.CONFLICT, f"{problem}: mount it and restart the containers; {remedy}")
            remembered[folder] = (*present, *gone)
        return remembered

    async def _sources(self, inventory: Inventory, excluded: Sequence[str]) -> Sources:
        mounts = inventory.mounts
        upgrades = self._store.views.upgrades.get(inventory.project)
        held = upgrades.held_versions if upgrades else ()
        sources = Sources(
            held_images=sorted({image_id for version in held for image_id in version.images.values()}),
            containers=[state.container_id for state in inventory.containers],
            data=[source.name for source in inventory.coverage.sources],
            unused=self.projects.unused_volumes(inventory),
        )
        # A path in a label must not also stand for the host's folder of that name, such as /media.
        labelled = {mount.path for mount in mounts.all if mount.data in mounts.excluded}
        on_host = [Folder(path) for path in excluded if path not in labelled]
        copied: list[Data] = []
        for data in sorted({mount.data for mount in mounts.all}, key=lambda data: data.name):
            paths = [mount.path for mount in mounts.of(data)]
            is_left_out = data in mounts.excluded and mounts.can_write(data)
            if is_left_out and (
                set(paths).intersection(excluded) or any(is_within(data, host_path) for host_path in on_host)
            ):
                sources.excluded[data.name] = paths
                continue
            kind = await self._kind_of(data)
            if kind is PathKind.SYSTEM:
                sources.system.append(data.name)
            elif kind is PathKind.FILE:
                sources.files[data.name] = mounts.can_write(data)
            elif is_left_out:
                copied.append(data)
                sources.left_out += [data.name] if kind is PathKind.FOLDER else []
            elif not mounts.can_write(data):
                sources.read_only.append(data.name)
        await self.projects.check_folders(inventory.containers, copied)
        return sources

    async def _kind_of(self, data: Data) -> PathKind:
        if isinstance(data, Volume):
            return PathKind.FOLDER if self._store.views.volumes.get(data.name) else PathKind.MISSING
        return await self._files.kind_of(data.name)


def _check_coverage(inventory: Inventory) -> None:
    """Raise Rejected if some data would be in neither the snapshot nor the copied files."""
    coverage = inventory.coverage
    problems = [f"{refusal.text}. {refusal.advice}" for refusal in coverage.refusals]
    for data, problem in coverage.unsaved.items():
        if data not in inventory.mounts.excluded:
            problems.append(f"{problem}. Its service is not in the Compose file: name its profile, or remove it.")
    for inner, outer in permutations(map(data_in, coverage.sources), 2):
        if is_within(inner, outer):
            problem = f"the folder {inner.name} lies in a left-out part of {outer.name}, so it could not be restored"
            problems.append(f"{problem}. Leave it out too.")
    if problems:
        raise Rejected(Reason.CONFLICT, " Also, ".join(problems))


async def _let_client_copy(run: _Run, emit: Emit) -> None:
    run.copied = trio.Event()
    with trio.move_on_after(PAUSE_S_MAX):
        await emit({"Paused": True})
        await run.copied.wait()
        return
    raise Rejected(
        Reason.CONFLICT, f"the single files were not copied in {PAUSE_S_MAX:.0f} s: bind their folder instead"
    )


async def _beat(emit: Emit) -> None:
    while True:
        await emit({})
        await trio.sleep(HEARTBEAT_S)
