"""Creates, restores and removes the files of snapshots, and cleans up after failed or interrupted snapshots."""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import SNAPSHOT
from engine.aggregates.decider import Cause
from engine.aggregates.snapshot import (
    RESUMED,
    CreateSnapshot,
    ReportSnapshotCreated,
    ReportSnapshotFailed,
    ReportSnapshotRemoved,
    ReportSnapshotSwapped,
    ReportSwapFailed,
    SnapshotSpec,
    SnapshotState,
    SnapshotStatus,
)
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.folders import Data, Folder, Volume
from engine.aggregates.volume import VolumeState
from engine.drivers.interfaces.snapshots import Progress, SnapshotFiles, StopWriters, TreeCopy
from engine.eventlog.store import StateStore, follow_states
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.lib.errors import DriverError
from engine.lib.gocompat.units import binary_bytes
from engine.planning.snapshot import unused_name
from engine.reactors.placements import paths_of_volume
from engine.reactors.volume.freezing import FindProblem, Freezer, release_sources, wait_for_snapshots
from engine.reactors.volume.mounts import VolumeMounts

NAME = "snapshots"
SWAP_RETRY_DELAYS_S = (0.1, 0.2, 0.5, 1.0, 2.0, 5.0)
INTERRUPTED = "interrupted by a restart of the engine"


async def _no_problem() -> str:
    return ""


class SnapshotReactor:
    """Does the file operations for snapshots of volumes and folders: copying, restoring, removing and cleaning up."""

    def __init__(self, store: StateStore, files: SnapshotFiles, mounts: VolumeMounts, freezer: Freezer) -> None:
        self._store = store
        self._files = files
        self._mounts = mounts
        self.freezer = freezer
        self._of_earlier_engine: frozenset[str] = frozenset()
        """The ids of the snapshots at the start. No request of this engine is making them."""

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Complete pending restores, removals and cleanups of snapshots, then handle events after position `after`."""
        snapshots = self._store.views.snapshots
        self._of_earlier_engine = frozenset(state.spec.snapshot_id for state in snapshots)
        await follow_states(self._store, SNAPSHOT, snapshots.keys(), self._dispatch, after, task_status)

    async def copy(
        self,
        requests: Sequence[CreateSnapshot],
        sources: Sequence[VolumeState | Folder | SnapshotState],
        progress: Progress,
        cause: Cause,
        *,
        is_for_swap: bool,
        find_problem: FindProblem = _no_problem,
        stop_writers: StopWriters | None = None,
    ) -> Sequence[int]:
        """Copy the files of each source into the snapshot requested at the same index, and return the sizes in bytes.

        `sources` must be either all snapshots, or all volumes and folders.
        """
        copies = []
        for request, source in zip(requests, sources, strict=True):
            spec = request.spec
            limit_bytes = binary_bytes(spec.limit) if is_for_swap and spec.limit else 0
            copy = TreeCopy(spec.snapshot_id, limit_bytes=limit_bytes, is_for_swap=is_for_swap)
            if isinstance(source, VolumeState):
                await wait_for_snapshots(self._store, [Volume(source.name)])
                # A volume's directory is created at its first use.
                await self._mounts.directories.create(source)
                previous = "" if is_for_swap else self._previous(Volume(source.name))
                copies.append(copy._replace(source=source.name, from_snapshot_id=previous))
            elif isinstance(source, Folder):
                copies.append(self._copy_of(spec, source))
            else:
                copies.append(copy._replace(from_snapshot_id=source.spec.snapshot_id))
        frozen = partial(self.freezer.frozen, requests, find_problem, cause)
        freeze = None if isinstance(sources[0], SnapshotState) else frozen
        touched = [request.data for request in requests]
        touched += [Volume(source.name) for source in sources if isinstance(source, VolumeState)]
        async with self._on_disks(touched):
            return await self._files.copy(copies, progress, freeze, stop_writers)

    async def save_present(self, restores: Sequence[CreateSnapshot], progress: Progress) -> Sequence[int]:
        """Back up the current files of volumes or folders before a restore overwrites them.

        Each entry of `restores` describes the snapshot that receives one backup. Return the backups' sizes in bytes.
        """
        copies = [self._copy_of(restore.spec, restore.data) for restore in restores]
        async with self._on_disks([restore.data for restore in restores]):
            return await self._files.copy(copies, progress, nullcontext) if copies else ()

    async def is_in_place(self, data: Data) -> bool:
        """Return whether restoring a snapshot must overwrite the files of this volume or folder in place.

        The alternative is to exchange the whole directory with a prepared copy. That works for most volumes, but never
        for a host folder. Raises DriverError.
        """
        await self.require_disks([data])
        return isinstance(data, Folder) or not await self._files.can_swap(data.name)

    async def require_disks(self, data: Iterable[Data]) -> None:
        """Raise MissingDiskError if the disk of the snapshots, or that of one of the volumes, is missing."""
        paths = (path for item in data if isinstance(item, Volume) for path in paths_of_volume(item.name))
        await self._mounts.placements.require([DataFolder.SNAPSHOTS, *paths])

    @asynccontextmanager
    async def _on_disks(self, data: Sequence[Data]) -> AsyncIterator[None]:
        """Require the disks after the block too, because a worker that begins late may find an empty mount point."""
        await self.require_disks(data)
        yield
        await self.require_disks(data)

    def _copy_of(self, spec: SnapshotSpec, data: Data) -> TreeCopy:
        previous = self._previous(data)
        return TreeCopy(
            spec.snapshot_id,
            _tree_of(data),
            previous,
            left_out=spec.left_out,
            has_any_size=spec.has_any_size,
            has_mount_points=spec.is_for_backup,
        )

    def _previous(self, data: Data) -> str:
        """Return the id of the snapshot with which a new one shares unchanged files, or ""."""
        ready = self._store.views.snapshots.all_ready()
        earlier = [state for state in ready if state.data == data and state.keep and _may_share(state)]
        return earlier[-1].spec.snapshot_id if earlier else ""

    async def unpack(
        self, requests: Mapping[str, CreateSnapshot | None], archive: AsyncIterator[bytes], cause: Cause
    ) -> Sequence[str]:
        """Fill the requested snapshots from their directories in a tar archive, and record them as created.

        Returns:
            The paths of the first 100 files that were unpacked without their setuid bit, setgid bit or capabilities.
            That happens only in snapshots of host folders.
        """
        ids = {name: request.spec.snapshot_id if request else "" for name, request in requests.items()}
        folders = [name for name, request in requests.items() if request and isinstance(request.data, Folder)]
        async with self._on_disks([]):
            sizes, demoted = await self._files.unpack(ids, archive, folders)
        reports = (
            ReportSnapshotCreated(reference=request.reference, size_bytes=sizes[name])
            for name, request in requests.items()
            if request
        )
        await self._store.log.execute(*reports, cause=cause)
        return demoted

    async def rehearse_restore(self, snapshot: SnapshotState) -> None:
        """Raise DriverError if the file system would refuse the files, owners or modes that restoring a snapshot needs.

        Only a restore that overwrites files in place is checked. One that exchanges the whole directory cannot stop
        halfway.
        """
        if await self.is_in_place(snapshot.data):
            await self._files.rehearse_restore(
                snapshot.spec.snapshot_id, _tree_of(snapshot.data), snapshot.spec.left_out
            )

    async def restore_warnings(self, snapshot: SnapshotState) -> list[str]:
        """Return a warning if the engine runs in a user namespace, and a snapshot has files of `nobody` (65534).

        Their real owner may be outside that namespace, so a restore may not bring that owner back.
        """
        if path := await self._files.find_unknown_owner(snapshot.spec.snapshot_id):
            problem = f"{snapshot.reference} has files whose user or group is nobody (65534), such as {path!r}"
            return [f"{problem}. If they had an owner outside the engine's user namespace, check it after the restore"]
        return []

    async def make_folder(self, target: Folder) -> Folder:
        return await self._files.make_folder(target)

    def _dispatch(self, tasks: KeyedTasks, state: SnapshotState, correlation: str) -> None:
        if state.status in (SnapshotStatus.ABSENT, SnapshotStatus.READY) and not state.awaits_release:
            return
        step = _step_of(state)
        tasks.start(
            step,
            partial(self._perform, state, Cause(actor=f"reactor:{NAME}", correlation=correlation)),
            lambda: _step_of(self._store.log.state(SNAPSHOT, state.reference)) == step,
        )

    async def _perform(self, state: SnapshotState, cause: Cause) -> None:
        execute = partial(self._store.log.execute, cause=cause)
        reference = state.reference
        snapshot_id = state.spec.snapshot_id
        if state.status is SnapshotStatus.SWAPPING:  # After a power cut, the restore waits for a late disk.
            await self.require_disks([state.data])
        match state.status:
            case SnapshotStatus.COPYING | SnapshotStatus.HOLDING if snapshot_id in self._of_earlier_engine:
                await self._files.discard(snapshot_id)  # First, because the log may need the space.
                await execute(ReportSnapshotFailed(reference=reference, snapshot_id=snapshot_id, error=INTERRUPTED))
            case SnapshotStatus.ABANDONED | SnapshotStatus.READY:
                for other in self._store.views.snapshots:  # The other folders of a restore need the same pauses.
                    if other.paused:
                        await self._store.pump.outcome(SNAPSHOT, other.reference, _is_not_swapping)
                await release_sources(self._store, [reference], cause)
            case SnapshotStatus.SWAPPING if state.is_in_place:
                await self._restore_in_place(state, cause)
            case SnapshotStatus.SWAPPING:
                await self._store.report_with_retry(NAME, cause.correlation, await self._swap(state))
            case SnapshotStatus.REMOVING:
                while reader := next(
                    (snapshot for snapshot in self._store.views.snapshots if _reads(snapshot, state)), None
                ):
                    await self._store.pump.outcome(SNAPSHOT, reader.reference, lambda now: not _reads(now, state))
                await self._files.discard(snapshot_id)
                await execute(ReportSnapshotRemoved(reference=reference))

    async def _swap(self, state: SnapshotState) -> ReportSnapshotSwapped | ReportSwapFailed:
        """Exchange the files, and return the outcome. Containers wait for it, so a failure is soon final."""
        delays_s = list(SWAP_RETRY_DELAYS_S)
        while True:
            try:
                await self._files.swap(state.spec.snapshot_id, state.volume, back=state.is_swapped_back)
            except DriverError as error:
                if not delays_s:
                    return ReportSwapFailed(reference=state.reference, error=error.message)
                await trio.sleep(delays_s.pop(0))
            else:
                return ReportSnapshotSwapped(reference=state.reference)

    async def _restore_in_place(self, state: SnapshotState, cause: Cause) -> None:
        log = self._store.log
        is_resumed = state.spec.snapshot_id in self._of_earlier_engine
        error_text = await self._save_again(state, cause) if is_resumed and state.keep else ""
        if not error_text:
            try:
                source = log.state(SNAPSHOT, state.spec.source)
                async with self._on_disks([state.data]):
                    if volume := self._store.views.volumes.get(state.volume):  # It may not have been used yet.
                        await self._mounts.directories.create_even_if_lost(volume)
                    await self._files.restore_folder(
                        source.spec.snapshot_id, _tree_of(state.data), source.spec.left_out
                    )
            except DriverError as error:
                error_text = error.message
        if error_text:
            # Unless the failure is recorded, the step is repeated, and overwrites what has been repaired meanwhile.
            failure = ReportSwapFailed(reference=state.reference, error=error_text)
            await self._store.report_with_retry(NAME, cause.correlation, failure)
        else:
            await log.execute(ReportSnapshotSwapped(reference=state.reference), cause=cause)

    async def _save_again(self, restore: SnapshotState, cause: Cause) -> str:
        """Take a snapshot of half-restored data, which the host may have changed since. Return the error or ""."""
        store = self._store
        taken = {state.reference for state in store.views.snapshots}
        reference = unused_name(restore.reference + RESUMED, taken.__contains__)
        spec = replace(restore.spec, snapshot_id=store.entropy.hex_id(), source=restore.volume)
        request = CreateSnapshot(reference=reference, at=store.clock.now_ns(), spec=spec)
        copy = self._copy_of(spec, restore.data)._replace(from_snapshot_id=restore.spec.snapshot_id)
        await store.log.execute(request, cause=cause)
        try:
            (size_bytes,) = await self._files.copy([copy], Progress(), nullcontext)
        except DriverError as error:
            failure = ReportSnapshotFailed(reference=reference, snapshot_id=spec.snapshot_id, error=error.message)
            await store.report_with_retry(NAME, cause.correlation, failure)
            return f"cannot save the present files after a restart of the engine: {error.message}"
        created = ReportSnapshotCreated(reference=reference, size_bytes=size_bytes)
        await store.report_with_retry(NAME, cause.correlation, created)
        return ""


def _tree_of(data: Data) -> VolumeName | Folder:
    return data if isinstance(data, Folder) else data.name


def _step_of(state: SnapshotState) -> tuple[str, SnapshotStatus, bool, bool]:
    return state.spec.snapshot_id, state.status, state.is_swapped_back, state.awaits_release


def _is_not_swapping(state: SnapshotState) -> bool:
    return state.status is not SnapshotStatus.SWAPPING


def _may_share(state: SnapshotState) -> bool:
    """Return whether a snapshot is a copy of its own volume or folder, and so is never swapped with a volume."""
    return state.is_in_place or state.spec.source == state.volume


def _reads(reader: SnapshotState, state: SnapshotState) -> bool:
    """Return whether the files of a snapshot are being restored in place, or may be shared with a new snapshot."""
    if reader.data != state.data or not _may_share(reader):
        return False
    is_restoring = reader.status is SnapshotStatus.SWAPPING and reader.spec.source == state.reference
    return is_restoring or reader.status in (SnapshotStatus.COPYING, SnapshotStatus.HOLDING)
