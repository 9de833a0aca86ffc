"""The interface to the file trees of builds. A tree is a stack of snapshots, each of which is what one step wrote.

A step creates a snapshot on top of a tree. Once that is committed, the extended tree is the step's result, so nothing
is packed or copied between steps. Committed snapshots never change. The log's events decide which of them are kept
(engine/aggregates/builder/build.py).
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Protocol

import msgspec
import trio

from engine.aggregates.values.ids import ChainID, Digest
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import Claim, DiskSpace, Progress, StoredLayer, VerifiedLayer

if TYPE_CHECKING:
    from engine.formats.llb.keys import Selection
    from engine.formats.llb.operations import FileAction, Stat

SnapshotID = str
"""An image layer's ChainID, or the id (64 hex digits) of what a step wrote."""
Tree = tuple[SnapshotID, ...]
"""Lowest snapshot first. A tree without snapshots is empty."""
CACHE_PATH = "/cache"
"""Where a snapshot has the files of a cache mount."""


def is_layer(snapshot: SnapshotID) -> bool:
    """Whether a snapshot belongs to an image, and not to the step that wrote it."""
    return snapshot.startswith("sha256:")


class CacheMount(msgspec.Struct, frozen=True, kw_only=True):
    """A directory that outlives builds. Times in ns, size in bytes."""

    id: str
    name: str
    created_at: int
    used_at: int
    size: int


class Peer(Protocol):
    """The other side of a transfer, which exchanges bytes of gRPC messages."""

    async def receive(self) -> bytes:
        """Return b"" at the end."""
        ...

    async def send(self, data: bytes) -> None: ...


class Received(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a file transfer from a client.

    Attributes:
        is_new: False if nothing had changed. No snapshot was created then.
        size: The number of bytes transferred.
        changed: The number of files that differ from the previous snapshot in more than their time; 0 without one.
        names: The paths of the first few of them.
    """

    is_new: bool
    size: int = 0
    changed: int = 0
    names: tuple[str, ...] = ()


class NewFile(msgspec.Struct, frozen=True, kw_only=True):
    """The name (without slashes) and the attributes of a file to create."""

    name: str
    mode: int = 0o644
    uid: int = 0
    gid: int = 0
    mtime_ns: int = 0


class Permissions(msgspec.Struct, frozen=True, kw_only=True):
    """The owner and mode of a file, as a step's process sees them."""

    uid: int = 0
    gid: int = 0
    mode: int = 0o600


class SecretDirectory(Protocol):
    """A directory in memory that has no path on the host. Methods raise DriverError."""

    @property
    def fd(self) -> int:
        """The descriptor for `Launch.sources_fd`. It can be given to one process only."""
        ...

    def path(self, name: str) -> str:
        """Return a path to a file that only processes with the engine's privileges can follow."""
        ...

    def write(self, name: str, data: bytes, permissions: Permissions) -> None:
        """Create a file."""
        ...

    async def listen(self, name: str, permissions: Permissions) -> trio.socket.SocketType:
        """Create a listening Unix socket, which the caller closes."""
        ...


class BuildTrees(Protocol):
    """Creates, reads and packs snapshots. A call that fails or is cancelled leaves no partial snapshot behind."""

    async def begin(
        self, snapshot: SnapshotID, below: Tree, *, bare: bool = False, dockerenv: bool = False
    ) -> RootFilesystem:
        """Create an empty snapshot on top of the tree `below`, for a process to write to.

        Args:
            snapshot: The id of the new snapshot.
            below: The tree that it extends.
            bare: Omit the mount points that a container's root has.
            dockerenv: Include /.dockerenv, /etc/hostname and /etc/mtab.

        Raises:
            DriverError: NOT_FOUND if the tree no longer exists.
        """
        ...

    async def directories(self, tree: Tree) -> tuple[str, ...]:
        """Return the directories of the snapshots, topmost first, to be mounted. Raises DriverError(NOT_FOUND)."""
        ...

    async def commit(
        self, snapshot: SnapshotID, stubs: Sequence[str] = (), *, below: Tree = (), with_parents: bool = False
    ) -> None:
        """Finish a snapshot, which must not be written to afterwards.

        Args:
            snapshot: The result of `begin`.
            stubs: Mount points that the process used. Those that are empty and not in `below` are removed.
            below: The tree that the snapshot extends.
            with_parents: Also remove the parents of the stubs, on the same condition.
        """
        ...

    async def cache_directory(self, name: str, tree: Tree, selector: str) -> str:
        """Return the path of a cache mount. A new one starts with the tree's content at `selector`."""
        ...

    async def has_cache(self, name: str) -> bool:
        """Return whether a cache mount exists."""
        ...

    async def copy_cache(self, snapshot: SnapshotID, name: str) -> None:
        """Create a committed snapshot with a copy of a cache mount at CACHE_PATH. Raises DriverError."""
        ...

    async def cache_mounts(self) -> tuple[CacheMount, ...]:
        """Return all cache mounts, with their sizes."""
        ...

    async def discard_cache(self, name: str) -> bool:
        """Delete a cache mount, and return whether it existed."""
        ...

    async def disk(self) -> DiskSpace:
        """Return the capacity of the file system that holds the snapshots."""
        ...

    def secret_directory(self) -> AbstractContextManager[SecretDirectory]:
        """Create a directory for the secrets of one process, which exists during the block."""
        ...

    async def edit(
        self, snapshot: SnapshotID, below: Tree, actions: Sequence[FileAction], sources: Sequence[Tree]
    ) -> None:
        """Create a committed snapshot by applying file actions to a tree, in order.

        The inputs of an action are indexes into `sources`, or -1 for the tree itself.

        Raises:
            DriverError: An action failed. The message is BuildKit's.
        """
        ...

    async def receive(
        self,
        snapshot: SnapshotID,
        archive: AsyncIterator[bytes],
        progress: Progress | None = None,
        preload: Sequence[str] = (),
    ) -> None:
        """Create a committed snapshot from a tar, compressed or not. All files belong to root.

        `preload` names the paths that the caller is going to `read`. It only makes reading them faster.
        """
        ...

    async def synchronize(
        self,
        snapshot: SnapshotID,
        previous: SnapshotID | None,
        peer: Peer,
        progress: Progress | None = None,
        preload: Sequence[str] = (),
        *,
        previous_is_current: bool = False,
    ) -> Received:
        """Create a committed snapshot from the files that a client sends with BuildKit's file protocol.

        Files with the same attributes as in `previous` are not requested again, except those whose time is a whole
        second. `previous_is_current` drops that exception, for a transfer that the same command has just made.
        For `preload`, see `receive`.

        Raises:
            DriverError: The transfer failed, or the client disconnected.
        """
        ...

    async def send(self, tree: Tree, peer: Peer) -> None:
        """Send a tree to a client with BuildKit's file protocol."""
        ...

    def archive(self, tree: Tree) -> AsyncIterator[bytes]:
        """Yield a tar of a tree."""
        ...

    async def save(self, snapshot: SnapshotID, file: NewFile, chunks: AsyncIterator[bytes]) -> Digest:
        """Create a committed snapshot with one file, and return the digest of its content."""
        ...

    def populate(self, snapshot: SnapshotID) -> AbstractAsyncContextManager[str]:
        """Yield the empty directory of a new snapshot for another driver to fill, and commit it after the block."""
        ...

    async def write(
        self, snapshot: SnapshotID, files: Mapping[str, bytes], mode: int = 0o644, mtime_ns: int = 0
    ) -> None:
        """Make a committed snapshot with a few files at its top level, for content that is not an archive."""
        ...

    async def digests(self, tree: Tree, selections: Sequence[Selection]) -> tuple[str, ...]:
        """Return a digest for each selection, or "" if it selects nothing.

        It covers the contents and attributes of the files, but not their times.
        """
        ...

    async def read(self, tree: Tree, paths: Sequence[str], offset: int = 0, length: int = 0) -> Mapping[str, bytes]:
        """Return the contents of the files that exist, by path. A `length` of 0 reads to the end, up to 64 MiB."""
        ...

    async def resolve(self, tree: Tree, path: str) -> str:
        """Return a path without links and without a leading slash, as a process with this root would resolve it."""
        ...

    async def entries(self, tree: Tree, path: str, *, inside: bool, pattern: str = "") -> tuple[Stat, ...]:
        """Return the attributes of a file, or with `inside` those of a directory's entries that match `pattern`.

        The results are sorted, and their paths are base names.

        Raises:
            DriverError: NOT_FOUND if the path does not exist.
        """
        ...

    async def attest(self, snapshot: SnapshotID, tree: Tree, statements: Sequence[tuple[bytes, bytes]]) -> None:
        """Create a committed snapshot with a file for each in-toto statement, named by its index.

        A statement is given as the text before and the text after its subjects. The subjects are the tree's regular
        files, without a leading slash.
        """
        ...

    async def opaque_snapshots(self, snapshots: Sequence[SnapshotID]) -> frozenset[SnapshotID]:
        """Return the snapshots with a directory that hides everything below it, as after `rm -r d; mkdir d`."""
        ...

    async def common_file(self, first: Tree, second: Tree) -> str:
        """Return the first path that is a regular file in both trees, without a leading slash; "" if there is none."""
        ...

    async def archive_time(self, snapshot: SnapshotID) -> int:
        """Return the time of the newest file in an archive from `save`, ns; 0 if it is no archive."""
        ...

    async def subtract(self, snapshot: SnapshotID, lower: Tree, upper: Tree) -> None:
        """Make a committed snapshot with the changes from one tree to another."""
        ...

    async def restore(self, snapshot: SnapshotID, layer: VerifiedLayer) -> None:
        """Create a committed snapshot with the files of a layer, which are unpacked when they are first needed.

        The caller must hold the blob during the call. `pack` returns that blob.
        """
        ...

    async def pack(
        self, snapshots: Sequence[SnapshotID], claim: Claim, latest_s: int | None = None
    ) -> list[VerifiedLayer]:
        """Return the blob of each snapshot, writing those that do not exist yet.

        One call writes its blobs one after the other, which is cheapest for small snapshots. Calls may be concurrent.
        File times later than `latest_s` (Unix time) are replaced by it.
        """
        ...

    async def store(self, snapshot: SnapshotID, imported: VerifiedLayer, parent: ChainID | None) -> StoredLayer:
        """Add a snapshot to the layer store, on top of `parent`. The snapshot does not change.

        `imported` is the result of `pack`. The caller must lease the layer first, because it may exist even if this
        call is cancelled.
        """
        ...

    async def has(self, tree: Tree) -> bool: ...

    async def discard(self, snapshot: SnapshotID) -> None:
        """Remove a snapshot, if it exists. Its files are deleted in the background."""
        ...

    async def recover(self) -> tuple[SnapshotID, ...]:
        """Discard the snapshots that a power failure may have damaged, and return the others. Call it first."""
        ...

    async def snapshots(self) -> tuple[SnapshotID, ...]:
        """Return the existing snapshots that steps wrote, sorted."""
        ...

    async def usages(self, snapshots: Sequence[SnapshotID]) -> Mapping[SnapshotID, int]:
        """Return the bytes of files in each snapshot; 0 if it does not exist."""
        ...
