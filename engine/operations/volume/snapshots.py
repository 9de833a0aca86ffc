"""Creates, restores, clones, exports, imports and removes snapshots of volumes and folders.

Files are copied in the task of the request, so a client that disconnects cancels the copy. The later steps are driven
by the event log, and so survive a crash: putting restored files in place, deleting snapshots, and cleaning up after a
failure (reactors/volume/snapshots.py).
"""

import logging
import posixpath
import tarfile
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import aclosing, asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import dropwhile, permutations
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import SNAPSHOT, VOLUME
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.container.stop_advice import how_to_stop
from engine.aggregates.decider import Cause, Command
from engine.aggregates.snapshot import (
    AbandonSwap,
    CreateSnapshot,
    ProjectData,
    RemoveSnapshot,
    ReportSnapshotCreated,
    ReportSnapshotFailed,
    SnapshotSpec,
    SnapshotState,
    SnapshotStatus,
    SwapSnapshot,
    SwapSnapshotBack,
    volume_of,
)
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.protection import KEEP_LABEL
from engine.aggregates.values.volume.folders import Data, Folder, SingleFile, Volume, is_within, overlap, parse_data
from engine.aggregates.volume import CreateVolume, VolumeState, VolumeStatus
from engine.drivers.interfaces.host import ProcessTable
from engine.drivers.interfaces.runtime import Meter
from engine.drivers.interfaces.snapshots import Progress, SnapshotReader, StopWriters
from engine.drivers.interfaces.volume import VolumeReader
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.printable import printable
from engine.operations.volume.restores import InPlaceRestore, Restore, Sizes, SwapRestore
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import (
    about_companions,
    check_own_files,
    check_snapshot_name,
    data_in,
    places_of,
    resolved,
    restores,
    source_of,
    sources_of,
    timestamp_of,
    unused_name,
)
from engine.reactors.volume.freezing import check_restored, users_of
from engine.reactors.volume.snapshots import SnapshotReactor

logger = logging.getLogger("ishmael.snapshots")

_ENDING = (SnapshotStatus.ABANDONED, SnapshotStatus.REMOVING)
_Source = VolumeState | Folder | SnapshotState


class SnapshotTerms(NamedTuple):
    """Options for new snapshots, including those that save the data which a restore replaces.

    Attributes:
        keep_for_ns: How long the engine keeps the snapshot, unless an upgrade needs it. None if it does not expire.
        project: The Compose project, if the snapshots are taken of a project as a whole.
        left_out: For the path of a folder, the paths inside it that the snapshot excludes, such as `/media`.
        has_any_size: The size limit `folder-snapshot-limit` does not apply.
        is_for_backup: See `SnapshotSpec`.
        discards_present: For a restore: the replaced data gets no snapshot. Only a user may ask for that.
        commands: Returns more commands for the transaction that completes the snapshots or commits the restore.
    """

    keep_for_ns: int | None = None
    commands: Callable[[], Iterable[Command]] = tuple
    project: ProjectData | None = None
    discards_present: bool = False
    left_out: Mapping[str, tuple[str, ...]] = {}
    has_any_size: bool = False
    is_for_backup: bool = False


_MANUAL = SnapshotTerms()


class SnapshotOperations:
    """Creates, restores and removes snapshots. Methods raise Rejected and DriverError.

    A restore can fail halfway. If it cannot be taken back, no container can start on its data, and the error says so.
    """

    def __init__(
        self,
        store: StateStore,
        reactor: SnapshotReactor,
        files: SnapshotReader,
        volumes: VolumeReader,
        meter: Meter,
        processes: ProcessTable,
    ) -> None:
        self._store = store
        self._reactor = reactor
        self._files = files
        self._volumes = volumes
        self._meter = meter
        self._processes = processes

    def listed(self, names: Collection[str]) -> list[SnapshotState]:
        """Return the snapshots that belong to `names`, or all snapshots if `names` is empty.

        A name can be a volume, a folder or a container. A container stands for the volumes and folders that it mounts.
        """
        views = self._store.views
        volumes = {resolved(parse_data(name), views).name for name in names}
        for name in names:
            if views.volumes.get(name) is None:
                with suppress(Rejected):  # It may be a removed volume.
                    volumes.update(data.name for data in sources_of(views.containers.find(name), views))
        return [state for state in views.snapshots.all_ready() if not names or state.volume in volumes]

    async def existing(
        self, sources: Iterable[VolumeState | Folder], required: Collection[str] = ()
    ) -> list[VolumeState | Folder]:
        """Return the sources that can get a snapshot, and log a warning for each of the others.

        A folder that does not exist is always skipped. For any other problem, DriverError is raised if the source's
        name is in `required`.
        """
        found: list[VolumeState | Folder] = []
        for source in sources:
            try:
                found.append(await self._identified(source))
            except DriverError as error:
                if error.kind is not ErrorKind.NOT_FOUND and source.name in required:
                    raise
                logger.warning("%s gets no snapshot: %s", source.name, error.message)
        return found

    async def check_folders(
        self, restored: Iterable[Data], own: Collection[str] = (), *, may_pause: bool = False
    ) -> list[ContainerState]:
        """Raise Rejected unless the folders in `restored` can be restored once the containers in `own` have stopped.

        Another running container that can write to one of the folders prevents that. Unlike `_check_unused`, this also
        finds writers that reach a folder through a symbolic link.

        Returns:
            With `may_pause`, the containers that mount only a parent of a restored folder. They need to be paused
            during the restore, but not stopped.
        """
        views = self._store.views
        above = {}
        for folder in (data for data in restored if isinstance(data, Folder)):
            await self._check_same(folder)
            others = (state for state in views.containers if state.container_id not in own and not is_stopped(state))
            for other, point in ((state, point) for state in others for point in state.mounts if point.rw):
                data = source_of(point, views)
                if isinstance(data, Folder) and overlap(real := Folder(await self._files.real_path(data.name)), folder):
                    if is_within(real, folder) or not (may_pause and self._reactor.freezer.can_pause):
                        raise _in_use(folder, other)
                    inside = posixpath.relpath(folder.name, posixpath.join(real.name, point.subpath))
                    await self._check_closed(other, posixpath.normpath(posixpath.join(point.destination, inside)))
                    above[other.container_id] = other
        return list(above.values())

    async def _check_closed(self, state: ContainerState, restored: str) -> None:
        """Raise Rejected if a container would go on with replaced files. `restored` is a path in the container."""
        pids = await self._meter.processes(state.container_id) if state.alive else ()
        if path := await self._processes.file_in_use(pids, restored):
            problem = f"container {state.name} has {printable(path)} mapped or open for writing"
            raise Rejected(Reason.CONFLICT, f"{problem}: {how_to_stop(state)}")

    async def find_companion(self, file: SingleFile, *, is_paused: bool = False) -> str:
        """Return why a single file alone is not the data of a running container, with the remedy; "" if it is.

        A database keeps its latest rows in a file beside its main one, whose name begins with the same name. If only
        the main file is bound, that *companion* lies in the container's own layer, and is in no snapshot.
        SQLite's `-journal` lasts for one transaction, so it counts only if the container `is_paused` for the snapshot.
        """
        views = self._store.views
        for state in (state for state in views.containers if state.alive):
            for point in state.mounts:
                if not point.rw or not any(data.name == file.name for data in places_of(state, point, views)):
                    continue
                shared = [Folder(other.destination) for other in state.mounts if source_of(other, views)]
                pids = await self._meter.processes(state.container_id)
                companions = [
                    path
                    for path in await self._processes.files_being_written(pids, point.destination)
                    if posixpath.dirname(path) == posixpath.dirname(point.destination)
                    and not any(is_within(Folder(path), destination) for destination in shared)
                    and (is_paused or not path.endswith("-journal"))
                ]
                if companions:
                    return about_companions(state, point.destination, companions)
        return ""

    async def check_no_companions(self, sources: Iterable[VolumeState | Folder]) -> None:
        """Raise Rejected if one of the sources is a single file whose snapshot would lack a part of its data."""
        for source in sources:
            found = await self._identified(source)
            if problem := await self._about_companion([found], is_paused=False):
                raise Rejected(Reason.CONFLICT, problem)

    async def _about_companion(self, sources: Iterable[VolumeState | Folder], *, is_paused: bool = True) -> str:
        for file in sources:
            if isinstance(file, SingleFile) and (problem := await self.find_companion(file, is_paused=is_paused)):
                return f"file {file.name} cannot have snapshots: {problem}"
        return ""

    async def changes(self, snapshot: SnapshotState) -> AsyncGenerator[bytes]:
        """Yield a line of JSON for each file that has changed since a snapshot."""
        if isinstance(data := snapshot.data, Volume):
            check_own_files(self._store.views.volumes.find(data.name))
        else:
            await self._check_same(data)
        await self._reactor.require_disks([data])
        present = data if isinstance(data, Folder) else data.name
        async with aclosing(self._files.changes(snapshot.spec.snapshot_id, present, snapshot.spec.left_out)) as lines:
            async for chunk in lines:
                yield chunk
        self._check_sources([snapshot])

    async def create(
        self,
        volumes: Sequence[VolumeState | Folder],
        name: str,
        progress: Progress,
        cause: Cause,
        terms: SnapshotTerms = _MANUAL,
        stop_writers: StopWriters | None = None,
    ) -> list[str]:
        """Take snapshots of several volumes and folders at the same moment, and return their references.

        If `name` is "", the current time is used as the name. `stop_writers` is called when most files are copied.
        Containers that can write to the data and still run after that call are paused for the rest of the copy.
        """
        volumes = [await self._identified(volume) for volume in volumes]
        name = name or self.new_name("", [volume.name for volume in volumes])
        check_snapshot_name(name)
        requests = [self._request(f"{volume.name}@{name}", volume, volume, terms) for volume in volumes]
        if stop_writers is None:
            self._reactor.freezer.check(map(data_in, volumes))
        async with self._begun(requests, cause):
            check = partial(self._about_companion, volumes)
            sizes = await self._reactor.copy(
                requests, volumes, progress, cause, is_for_swap=False, find_problem=check, stop_writers=stop_writers
            )
            self._check_sources(volumes)
            reports = [
                ReportSnapshotCreated(reference=request.reference, size_bytes=size)
                for request, size in zip(requests, sizes, strict=True)
            ]
            await self._store.log.execute(*reports, *terms.commands(), cause=cause)
        return [request.reference for request in requests]

    async def restore(
        self,
        snapshots: Sequence[SnapshotState],
        progress: Progress,
        cause: Cause,
        *,
        keep_as: str = "",
        may_pause: bool = False,
        stop_users: Callable[[], Awaitable[None]] | None = None,
        terms: SnapshotTerms = _MANUAL,
    ) -> dict[VolumeName, str]:
        """Restore volumes and folders from snapshots, all or none. A volume that does not exist is created.

        Args:
            snapshots: The snapshots to restore, at most one for each volume.
            progress: Receives the progress of the copy.
            cause: The cause to record with the events.
            keep_as: The name of the new snapshots that save the replaced data; by default `before-restore-TIME`.
            may_pause: Pause the containers that only mount a folder above a restored one, instead of refusing.
            stop_users: Stops the volumes' containers after the copy. Without it, a running one is an error or paused.
            terms: The options for those new snapshots.

        Returns:
            For each volume whose former data was saved, the reference of that snapshot.
        """
        data = [snapshot.data for snapshot in snapshots]
        existing = await self._check_restorable(snapshots, must_be_unused=stop_users is None and not may_pause)
        keep_as = keep_as or self.new_name("before-restore-", [target.name for target in data])
        requests = [await self._restore_request(snap, keep_as, existing.get(snap.volume), terms) for snap in snapshots]
        swapped = [snapshot for snapshot, request in zip(snapshots, requests, strict=True) if not request.is_in_place]
        swaps = SwapRestore(self._reactor, self._volumes, _swapped(requests), swapped, existing)
        in_place = InPlaceRestore(self._reactor, _in_place(requests))
        parts: Sequence[Restore] = (swaps, in_place)
        sizes: dict[VolumeName, int] = {}

        async with self._begun(requests, cause):
            # 1. Prepare, and only then stop the containers, so that they are down for a short time.
            for part in parts:
                sizes |= await part.prepare(progress, cause)
            if stop_users is not None:
                await stop_users()
            # 2. Hold the folders. A container that has started before the hold would write while its folder is saved.
            above = await self.check_folders(data, may_pause=True) if may_pause else []
            async with self._reactor.freezer.holding(in_place.requests, above, cause):
                paused = {container.container_id for container in await self.check_folders(data, may_pause=may_pause)}
                self._check_unused(data, paused)
                # 3. Save the present data. If a snapshot or a volume was removed meanwhile, files may be missing.
                for part in () if terms.discards_present else parts:
                    sizes |= await part.save(progress)
                self._check_sources([*snapshots, *existing.values()])
                # 4. Commit. Volumes are not held before that, so a container may have started on one during step 3.
                # Nothing is awaited between this check and the decision, which lets no other start.
                self._check_unused(data, paused)
                first = (*swaps.commands(self._store.clock.now_ns()), *terms.commands())
                await self._swap(requests, sizes, cause, *first, keep=not terms.discards_present)
            # 5. The reactor swaps the volumes and overwrites the folders, also after a crash.
            if stop_users is None and not in_place.requests:  # A rollback takes its restore back itself.
                await self._undo_failed_swaps([request.reference for request in requests], cause)
            await self._wait_for_swaps(request.reference for request in requests)
        return {volume_of(r.reference): r.reference for r in requests if self._store.views.snapshots.ready(r.reference)}

    async def _restore_request(
        self, snapshot: SnapshotState, keep_as: str, volume: VolumeState | None, terms: SnapshotTerms
    ) -> CreateSnapshot:
        """Return the command that begins a restore. `volume` is None for a folder, and for a volume that is gone."""
        request = self._request(f"{snapshot.volume}@{keep_as}", snapshot, volume or snapshot, terms)
        # A swap needs room for a second copy, which the data to discard may have taken.
        if volume is not None and (await self._reactor.is_in_place(snapshot.data) or terms.discards_present):
            return replace(request, spec=replace(request.spec, in_place=True))
        return request

    async def _check_no_folder(self, name: VolumeName) -> None:
        """Raise Rejected if the swap that fills a new volume would delete data that the log does not know."""
        if self._store.views.volumes.get(name) is None and name in await self._volumes.list():
            remedy = shell.message(
                t"create the volume to use its files, or delete them with `ishmaeld doctor --repair {name}`"
            )
            raise Rejected(Reason.CONFLICT, f"the folder of volume {name} exists, but the volume does not: {remedy}")

    async def _undo_failed_swaps(self, references: Sequence[str], cause: Cause) -> None:
        """Wait for swaps. If one has failed, give all volumes their former data again, and raise DriverError."""
        await self._wait_while(references, (SnapshotStatus.SWAPPING,))
        states = (self._store.log.state(SNAPSHOT, reference) for reference in references)
        kept = [state for state in states if state.status is SnapshotStatus.READY and state.keep]
        if failed := [state for state in kept if state.is_stuck]:
            await self.swap_back([state.reference for state in kept], cause)
            await self.remove(failed, cause)  # The other copies were volumes for a moment, and may have new data.
            raise DriverError("restore", f"cannot restore {failed[0].volume}, which is unchanged: {failed[0].error}")

    async def _check_restorable(
        self, snapshots: Sequence[SnapshotState], *, must_be_unused: bool
    ) -> dict[VolumeName, VolumeState]:
        """Raise Rejected for a restore that cannot succeed, and return those of its volumes that exist."""
        data = [snapshot.data for snapshot in snapshots]
        if not data or any(restores(outer, inner.volume) for outer, inner in permutations(snapshots, 2)):
            raise Rejected(Reason.INVALID, "specify only one snapshot for each volume or folder")
        for snapshot in snapshots:
            if not snapshot.keep:
                raise Rejected(Reason.CONFLICT, f"{snapshot.reference} only marks a failed restore, and has no data")
        if must_be_unused:  # This closes no race. It only refuses before a long copy is made in vain.
            self._check_unused(data)
            await self.check_folders(data)
        existing = {volume.name: volume for target in data if (volume := self._store.views.volumes.get(target.name))}
        for volume in existing.values():
            check_own_files(volume)
        await self.rehearse(snapshots)
        return existing

    async def rehearse(self, snapshots: Iterable[SnapshotState]) -> None:
        """Check in advance that the files of these snapshots can be put back, and raise Rejected if not.

        For example, a folder's file system may not support the owners or modes of the saved files. This does not check
        whether containers use the data.
        """
        for snapshot in snapshots:
            with _refusing_restore(snapshot):
                if isinstance(snapshot.data, Volume):
                    await self._check_no_folder(snapshot.volume)
                await self._check_local(snapshot.data)
                await self._reactor.rehearse_restore(snapshot)

    async def _check_local(self, data: Data) -> None:
        """Refuse to overwrite files on a share, where a restore can stop halfway for unforeseeable reasons."""
        if isinstance(data, Volume) and self._store.views.volumes.get(data.name) is None:
            return
        for problem in await self.shares_among([data]):
            if await self._reactor.is_in_place(data) and not await self._files.is_empty(data):
                remedy = "unpack `docker snapshot export` of the snapshot in a new folder with `tar -x`"
                raise Rejected(Reason.CONFLICT, f"{problem}; {remedy}")

    async def shares_among(self, data: Iterable[Data]) -> list[str]:
        """Return an error text for each of these volumes and folders that is on a network or FUSE file system.

        The text says that a restore does not overwrite files there. It has no full stop, so that callers can extend it.
        """
        found = [(item, await self._files.remote_type(item)) for item in dict.fromkeys(data)]
        problem = "and a restore does not overwrite files on a network or FUSE file system"
        return [f"{item.name} is on {kind}, {problem}" for item, kind in found if kind]

    async def restore_warnings(self, snapshots: Iterable[SnapshotState]) -> list[str]:
        """Return a warning for each snapshot with files owned by `nobody`, whose real owner a restore may lose."""
        warnings = []
        for snapshot in snapshots:
            with _refusing_restore(snapshot):
                warnings += await self._reactor.restore_warnings(snapshot) if snapshot.keep else []
        return warnings

    async def swap_back(self, references: Sequence[str], cause: Cause) -> None:
        """Revert a restore, so that the volumes and folders have their previous data again. Idempotent.

        `references` names the snapshots in which the restore has saved that data.
        """
        store = self._store
        await self._wait_while(references, (SnapshotStatus.SWAPPING,))
        former = list(map(store.views.snapshots.find, references))
        if overwritten := _in_place(former):
            await self._overwrite_back(overwritten, cause)
        snapshots = _swapped(former)
        sizes = await self._volumes.usages([snapshot.volume for snapshot in snapshots])
        self._check_unused(snapshot.data for snapshot in snapshots if not snapshot.is_swapped_back)
        commands = [
            SwapSnapshotBack(
                reference=snapshot.reference, at=store.clock.now_ns(), size_bytes=sizes.get(snapshot.volume, 0)
            )
            for snapshot in snapshots
        ]
        await store.log.execute(*commands, cause=cause)
        await self._wait_for_swaps(snapshot.reference for snapshot in snapshots)

    async def _overwrite_back(self, former: Sequence[SnapshotState], cause: Cause) -> None:
        """Restore folders to their former data, unless an earlier call has committed that.

        A second restore would overwrite what somebody has repaired after the first one failed.
        """
        snapshots = self._store.views.snapshots
        # An older snapshot may name the same reference as its source, because a name can be used again.
        newer = dropwhile(lambda state: state.reference != former[0].reference, snapshots)
        attempts = [state.reference for state in newer if any(map(state.takes_back, former))]
        await self._wait_while(attempts, set(SnapshotStatus) - {SnapshotStatus.ABSENT, SnapshotStatus.READY})
        if any(map(snapshots.ready, attempts)):
            await self._wait_for_swaps(attempts)  # Raises if they have failed.
        else:
            terms = SnapshotTerms(former[0].spec.keep_for_ns)
            await self.restore(
                former, Progress(), cause, keep_as=f"{former[0].name}-failed", may_pause=True, terms=terms
            )

    async def clone(self, source_name: str, volume: CreateVolume, cause: Cause) -> None:
        """Create a volume with the files of `VOLUME` or `VOLUME@NAME`. It exists only when the copy is complete."""
        views = self._store.views
        source = views.snapshots.find(source_name) if "@" in source_name else views.volumes.find(source_name)
        if isinstance(source, VolumeState):
            check_own_files(source)
            self._reactor.freezer.check([Volume(source.name)])
        await self._check_no_folder(volume.name)
        limit = (volume.mount_options or {}).get("size", "")
        spec = SnapshotSpec(snapshot_id=self._store.entropy.hex_id(), source=source_name, limit=limit)
        reference = f"{volume.name}@{self.new_name('clone-', [volume.name])}"
        request = CreateSnapshot(reference=reference, at=volume.at, spec=spec)
        async with self._begun([request], cause):
            await self._reactor.copy([request], [source], Progress(), cause, is_for_swap=True)
            self._check_sources([source])
            await self._swap([request], {}, cause, volume)
            await self._wait_for_swaps([reference])

    async def export(self, snapshots: Mapping[str, SnapshotState], last: bytes = b"") -> AsyncGenerator[bytes]:
        """Yield a tar archive of snapshots. Each key of `snapshots` names that snapshot's directory in the archive.

        `last` is an encoded tar entry to append after them. If a snapshot is removed during the export, files may be
        missing, so this raises Rejected instead of completing the archive.
        """
        ids = {name: snapshot.spec.snapshot_id for name, snapshot in snapshots.items()}
        async with aclosing(self._files.archive(ids)) as chunks:
            async for chunk in chunks:
                yield chunk
        self._check_sources(snapshots.values())
        yield last + bytes(2 * tarfile.BLOCKSIZE)

    async def import_archive(self, reference: str, archive: AsyncIterator[bytes], cause: Cause) -> str:
        """Create the snapshot `VOLUME[@NAME]` from a tar archive, and return its reference.

        The volume need not exist.
        """
        store = self._store
        volume, _, name = reference.partition("@")
        check_snapshot_name(volume)
        name = name or self.new_name("", [volume])
        check_snapshot_name(name)
        spec = SnapshotSpec(snapshot_id=store.entropy.hex_id())
        request = CreateSnapshot(reference=f"{volume}@{name}", at=store.clock.now_ns(), spec=spec)
        await self.unpack({".": request}, archive, cause)
        return request.reference

    async def unpack(
        self, requests: Mapping[str, CreateSnapshot | None], archive: AsyncIterator[bytes], cause: Cause
    ) -> Sequence[str]:
        """Create snapshots from the requested directories of a tar archive, all or none.

        Returns:
            The paths of the files that were unpacked without their setuid bit, setgid bit or capabilities.
        """
        async with self._begun(list(filter(None, requests.values())), cause):
            return await self._reactor.unpack(requests, archive, cause)

    async def create_empty(self, source: VolumeState | Folder, name: str, cause: Cause, terms: SnapshotTerms) -> None:
        """Make a snapshot without files. Its restore empties a volume or folder, as if Docker had just created it."""

        async def archive() -> AsyncIterator[bytes]:
            root = tarfile.TarInfo(".")
            root.type, root.mode = tarfile.DIRTYPE, 0o755
            yield root.tobuf() + bytes(2 * tarfile.BLOCKSIZE)

        source = await self._identified(source)
        if isinstance(source, SingleFile):
            raise Rejected(Reason.INVALID, f"{source.name} is a single file, which a restore cannot remove")
        await self.unpack({".": self._request(f"{source.name}@{name}", source, source, terms)}, archive(), cause)

    async def make_folder(self, target: Folder) -> Folder:
        """Return the target of an import, which is a folder or a single file of the host, with its identity.

        It is created if missing, and refused unless empty.
        """
        return await self._reactor.make_folder(target)

    async def require_disks(self) -> None:
        """Raise MissingDiskError if the disk that stores the snapshots is missing.

        A snapshot must not be removed then, because its files would stay on that disk.
        """
        await self._reactor.require_disks([])

    async def remove(self, snapshots: Sequence[SnapshotState], cause: Cause, *first: Command) -> None:
        """Remove snapshots, and wait until their names are free.

        The commands in `first` are executed at the beginning of the same transaction.
        """
        commands = [RemoveSnapshot(reference=snapshot.reference) for snapshot in snapshots]
        references = {snapshot.reference for snapshot in snapshots}
        given_up = (stuck for stuck in self._store.views.snapshots.stuck() if stuck.spec.source in references)
        abandons = [AbandonSwap(reference=stuck.reference) for stuck in given_up if stuck.reference not in references]
        await self._store.log.execute(*first, *abandons, *commands, cause=cause)
        await self._wait_while((command.key for command in commands), _ENDING)

    def new_name(self, prefix: str, volumes: Collection[str]) -> str:
        """Return a snapshot name from `prefix` and the current time, which none of these volumes uses yet."""

        def is_taken(name: str) -> bool:
            states = (self._store.log.newest(SNAPSHOT, f"{volume}@{name}") for volume in volumes)
            return any(state.status is not SnapshotStatus.ABSENT for state in states)

        return unused_name(prefix + timestamp_of(self._store.clock.now_ns()), is_taken)

    def _request(self, reference: str, source: _Source, settings: _Source, terms: SnapshotTerms) -> CreateSnapshot:
        """Return the command for a copy of `source`, with the labels and the limit of `settings`."""
        if isinstance(settings, SnapshotState):
            labels = settings.spec.labels
            limit = settings.spec.limit
            identity = settings.spec.identity
        elif isinstance(settings, VolumeState):
            labels = settings.labels
            limit = settings.local_options.get("size", "")
            identity = ""
        else:
            labels = {}
            limit = ""
            identity = settings.identity
        # A restore saves exactly what it will overwrite.
        original = source.spec if isinstance(source, SnapshotState) else None
        spec = SnapshotSpec(
            snapshot_id=self._store.entropy.hex_id(),
            left_out=original.left_out if original else terms.left_out.get(source.name, ()),
            has_any_size=original.has_any_size if original else terms.has_any_size,
            source=source.reference if isinstance(source, SnapshotState) else source.name,
            labels=labels,
            limit=limit,
            keep_for_ns=terms.keep_for_ns,
            identity=identity,
            is_file=isinstance(settings.data if isinstance(settings, SnapshotState) else settings, SingleFile),
            project=terms.project,
            is_for_backup=terms.is_for_backup,
        )
        return CreateSnapshot(reference=reference, at=self._store.clock.now_ns(), spec=spec)

    @asynccontextmanager
    async def _begun(self, requests: Sequence[CreateSnapshot], cause: Cause) -> AsyncIterator[None]:
        """Record the intents, and their failure if the block raises or is cancelled."""
        store = self._store
        await self._wait_while((request.key for request in requests), _ENDING)
        try:
            await store.log.execute(*requests, cause=cause)
            yield
        except BaseException as error:
            message = error.message if isinstance(error, Rejected | DriverError) else "the request was interrupted"
            failures = [
                ReportSnapshotFailed(reference=request.reference, snapshot_id=request.spec.snapshot_id, error=message)
                for request in requests
            ]
            with trio.CancelScope(shield=True), suppress(DriverError):
                await store.record_outcome(*failures, cause=cause)
            raise

    async def _identified(self, source: VolumeState | Folder) -> VolumeState | Folder:
        return await self._files.find_folder(source.name) if isinstance(source, Folder) else source

    async def _check_same(self, folder: Folder) -> None:
        if await self.existing([folder], required=[folder.name]) != [folder]:
            reason = "it was removed or created again, or its file system is not mounted"
            remedy = "Mount that, or unpack `docker snapshot export` of the snapshot in a new folder with `tar -x`"
            raise Rejected(
                Reason.CONFLICT, f"{folder.kind} {folder.name} is not the one of the snapshot: {reason}. {remedy}"
            )

    def _check_sources(self, sources: Iterable[_Source]) -> None:
        """Raise Rejected if one was removed, because its files may have been deleted while they were read."""
        newest = self._store.log.newest
        for source in sources:
            if isinstance(source, VolumeState):
                volume = newest(VOLUME, source.name)
                if (volume.status, volume.created_at) != (VolumeStatus.READY, source.created_at):
                    raise Rejected(Reason.CONFLICT, f"volume {source.name} was removed during the request")
            elif isinstance(source, SnapshotState) and newest(SNAPSHOT, source.reference) != source:
                raise Rejected(Reason.CONFLICT, f"snapshot {source.reference} was removed during the request")

    def _check_unused(self, sources: Iterable[Data], paused: Collection[str] = ()) -> None:
        for data, user in users_of(self._store, sources):
            if (user.alive or user.starting) and not (user.container_id in paused and user.status is Status.PAUSED):
                raise _in_use(data, user)

    async def _swap(
        self, requests: Sequence[CreateSnapshot], sizes: Sizes, cause: Cause, *first: Command, keep: bool = True
    ) -> None:
        """Execute the commands `first`, and request that all volumes get their copies. It decides before it awaits."""
        store = self._store
        created = {command.name for command in first if isinstance(command, CreateVolume)}
        for name in sorted(created):
            if store.log.newest(VOLUME, name).status is not VolumeStatus.ABSENT:
                raise Rejected(Reason.CONFLICT, f"volume {name} was created during the request")
        commands = list(first)
        now_ns = store.clock.now_ns()
        for request in requests:
            name = volume_of(request.reference)
            if not keep and store.log.newest(VOLUME, name).is_protected:
                raise Rejected(
                    Reason.FORBIDDEN, f"cannot discard the data of {name}: the label {KEEP_LABEL} protects it"
                )
            size = sizes.get(name, 0)
            repaired = (stuck for stuck in store.views.snapshots.stuck() if is_within(stuck.data, request.data))
            commands += (AbandonSwap(reference=stuck.reference) for stuck in repaired)
            commands.append(
                SwapSnapshot(reference=request.reference, at=now_ns, size_bytes=size, keep=keep and name not in created)
            )
        await store.log.execute(*commands, cause=cause)

    async def _wait_for_swaps(self, references: Iterable[str]) -> None:
        for key in references:
            check_restored(
                await self._store.pump.outcome(
                    SNAPSHOT, key, lambda s: s.status is not SnapshotStatus.SWAPPING and not s.paused
                )
            )

    async def _wait_while(self, references: Iterable[str], statuses: Collection[SnapshotStatus]) -> None:
        for reference in references:
            await self._store.pump.outcome(SNAPSHOT, reference, lambda state: state.status not in statuses)


def _in_place[Snapshot: (SnapshotState, CreateSnapshot)](requests: Iterable[Snapshot]) -> list[Snapshot]:
    return [restore for restore in requests if restore.is_in_place]


def _swapped[Snapshot: (SnapshotState, CreateSnapshot)](requests: Iterable[Snapshot]) -> list[Snapshot]:
    return [restore for restore in requests if not restore.is_in_place]


def _in_use(data: Data, container: ContainerState) -> Rejected:
    return Rejected(Reason.CONFLICT, f"{data.kind} {data.name} is in use: {how_to_stop(container)}")


@contextmanager
def _refusing_restore(snapshot: SnapshotState) -> Iterator[None]:
    try:
        yield
    except DriverError as error:
        raise Rejected(Reason.SYSTEM, f"cannot restore {snapshot.reference}: {error.message}") from error
