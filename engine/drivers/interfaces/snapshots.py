"""The interface to the files of snapshots of volumes and folders."""

import dataclasses
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.folders import Data, Folder
from engine.aggregates.values.volume.path_info import PathInfo

Freeze = Callable[[], AbstractAsyncContextManager[None]]
"""Returns a block during which nothing writes to the source volumes."""
StopWriters = Callable[[], Awaitable[None]]


class TreeCopy(NamedTuple):
    """A new snapshot and its source, which is a volume, a folder or another snapshot.

    Attributes:
        from_snapshot_id: Without `source`, the snapshot to copy. Otherwise one that shares its unchanged files.
        limit_bytes: The quota of the copy, for a volume that will get it; 0 for none.
        is_for_swap: A volume will get the copy, so it shares no file. Neither does any copy of a snapshot.
        left_out: The paths in a folder that are not copied, such as `/media`.
        has_any_size: The option `folder-snapshot-limit` does not apply.
        has_mount_points: The copy gets an empty directory or file for each path in `left_out` that exists.
    """

    snapshot_id: str
    source: VolumeName | Folder | None = None
    from_snapshot_id: str = ""
    limit_bytes: int = 0
    is_for_swap: bool = False
    left_out: tuple[str, ...] = ()
    has_any_size: bool = False
    has_mount_points: bool = False


class CopySize(NamedTuple):
    """The bytes of a tree's files, and the bytes that a full copy of them takes, which is 0 with reflinks."""

    file_bytes: int
    copy_bytes: int


@dataclasses.dataclass
class Progress:
    """How far a copy has come. The driver updates it."""

    copied_bytes: int = 0
    total_bytes: int = 0


class SnapshotReader(Protocol):
    """Reads the files of snapshots. Methods raise DriverError."""

    def archive(self, snapshot_ids: Mapping[str, str]) -> AsyncGenerator[bytes]:
        """Yield the entries of a tar archive, without its end. The keys are the snapshots' directories in it."""
        ...

    def changes(
        self, snapshot_id: str, present: VolumeName | Folder, left_out: Sequence[str] = ()
    ) -> AsyncGenerator[bytes]:
        """Yield lines of JSON with the `Kind` (A, C or D) and the `Path` of what has changed since a snapshot."""
        ...

    async def find_folder(self, path: str) -> Folder:
        """Return the folder or the `SingleFile` at a normalized path, with its identity.

        Raises:
            DriverError: NOT_FOUND, or INVALID if it cannot have snapshots.
        """
        ...

    async def examine(self, path: str, real_path: str) -> PathInfo:
        """Return what is at `real_path`, to which the normalized path `path` leads."""
        ...

    async def paths_without_data(self) -> Sequence[str]:
        """Return the real paths of the trees in the zone NO_DATA, such as `/proc` and the engine's roots."""
        ...

    async def mount_points_of(self, folder: str) -> Sequence[str]:
        """Return the host's mount points that are at, above or below a folder, except `/`."""
        ...

    async def identity_of(self, real_path: str) -> str:
        """Return the `Folder.identity` of a directory. Return the path for a file, or if inodes may change."""
        ...

    async def copy_sizes(self, sources: Mapping[Data, Sequence[str]]) -> Mapping[Data, CopySize]:
        """Measure volumes and folders, each without the given paths in it. One that cannot be read is omitted."""
        ...

    async def free_bytes(self) -> int:
        """Return how much space new snapshots may take."""
        ...

    async def is_file(self, path: str) -> bool:
        """Return whether a path of the host leads to something other than a directory."""
        ...

    async def can_swap(self, volume: VolumeName) -> bool:
        """Return False for a volume that is a mount, a link or a subvolume. `restore_folder` restores such a one.

        Raises:
            DriverError: CONFLICT if something is mounted inside its data, so that it cannot be restored at all.
        """
        ...

    def location(self, snapshot_id: str) -> str:
        """Return the directory of the host that has a snapshot's files. Nothing may write to it."""
        ...

    async def snapshot_ids(self) -> Sequence[str]:
        """Return the ids of all snapshots that have files."""
        ...

    async def remote_type(self, data: Data) -> str:
        """Return the type of the network or FUSE file system on which data lies, such as `nfs4`; "" if it is local."""
        ...

    async def is_empty(self, data: Data) -> bool:
        """Return whether a folder or a volume has no entries or is missing, or a single file has no bytes."""
        ...

    async def real_path(self, path: str) -> str:
        """Return a path of the host with its symbolic links resolved."""
        ...


class SnapshotFiles(SnapshotReader, Protocol):
    """The files of snapshots, by their ids. Methods raise DriverError, and what they have written is durable."""

    async def copy(
        self,
        copies: Sequence[TreeCopy],
        progress: Progress,
        freeze: Freeze | None = None,
        stop_writers: StopWriters | None = None,
    ) -> Sequence[int]:
        """Make new snapshots. After a failure, `discard` removes what may be left of them.

        Args:
            copies: What to copy.
            progress: Receives the progress of the copy.
            freeze: A context manager for sources that can change. The snapshots have the files as they are inside this
                block, which is entered once, after most of the copying.
            stop_writers: Called before `freeze`, when the files that are at rest have been copied. The files that the
                stopped containers had in use are copied next, so that this does not prolong the pause of the others.

        Returns:
            The size of each snapshot's files, in bytes.

        Raises:
            DriverError: DISK_FULL if the copies cannot fit. INVALID if a folder is too large, or no longer has its
                identity. Sizes are checked before and during the copy.
        """
        ...

    async def unpack(
        self, snapshot_ids: Mapping[str, str], archive: AsyncIterator[bytes], folders: Sequence[str] = ()
    ) -> tuple[Mapping[str, int], Sequence[str]]:
        """Make new snapshots from a tar archive, which may be compressed.

        Args:
            snapshot_ids: By `.` for the whole archive, or by the first two parts of the entries' names. The archive
                must have exactly these. Those with the id "" are skipped.
            archive: Its chunks.
            folders: The keys whose files are for the host. A device among them is refused as INVALID.

        Returns:
            The sizes in bytes, by key, and the first 100 files of `folders` that lost set-id bits or capabilities.
        """
        ...

    async def make_folder(self, target: Folder) -> Folder:
        """Like `find_folder`, but create a missing folder or file in its parent, and refuse one that is not empty."""
        ...

    async def swap(self, snapshot_id: str, volume: VolumeName, *, back: bool = False) -> None:
        """Exchange the files of a new snapshot and of a volume in one step, or with `back` reverse that. Idempotent."""
        ...

    async def rehearse_restore(
        self, snapshot_id: str, folder: VolumeName | Folder, left_out: Sequence[str] = ()
    ) -> None:
        """Raise DriverError if the folder's file system refuses the files, owners or modes that a restore needs."""
        ...

    async def find_unknown_owner(self, snapshot_id: str) -> str:
        """Return the path of a file whose real user or group a snapshot may lack, or "" if there is none.

        An engine in a user namespace sees all ids outside that namespace as `nobody`.
        """
        ...

    async def restore_folder(self, snapshot_id: str, folder: VolumeName | Folder, left_out: Sequence[str] = ()) -> None:
        """Make a folder equal to a snapshot, in place, unless it has another identity. Repeat it after a failure.

        The paths in `left_out` stay as they are.
        """
        ...

    async def discard(self, snapshot_id: str) -> None:
        """Delete a snapshot's files. Idempotent."""
        ...
