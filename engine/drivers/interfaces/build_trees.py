"""Port: the file trees of builds. A tree is a stack of snapshots. A snapshot is what one step wrote.

Results stay where they were written. A step creates a snapshot on top of a tree; when the snapshot is committed, the
tree with the new snapshot is the step's result. Nothing is packed or copied between steps. Committed snapshots never
change. The log's events decide which snapshots are kept (engine/aggregates/builder/build.py).
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import TYPE_CHECKING, Protocol

import msgspec
import trio

from engine.aggregates.values.ids import ChainID, Digest
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import Claim, ImportedLayer, Layer, Progress

if TYPE_CHECKING:
    from engine.llb.keys import Selection
    from engine.llb.operations import FileAction, Stat

SnapshotID = str
"""An image layer's ChainID, or the id (64 hex digits) of what a step wrote."""
Tree = tuple[SnapshotID, ...]
"""Lowest snapshot first. A tree without snapshots is empty."""


def is_layer(snapshot: SnapshotID) -> bool:
    """Whether a snapshot belongs to an image, and not to the step that wrote it."""
    return snapshot.startswith("sha256:")


class Disk(msgspec.Struct, frozen=True, kw_only=True):
    """Of a file system, in bytes."""

    total: int
    free: int
    is_out_of_inodes: bool = False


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
    """What a client sent. is_new: False when everything was there already; then no snapshot was made. changed: how many
    files are not as in the earlier snapshot, 0 without one; names: of the first of them. size: bytes that were sent."""

    is_new: bool
    size: int = 0
    changed: int = 0
    names: tuple[str, ...] = ()


class NewFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file that is made. name: without slashes. mode: its permissions."""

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
    """A method that fails or is cancelled while making a snapshot leaves nothing of it."""

    async def begin(
        self, snapshot: SnapshotID, below: Tree, *, bare: bool = False, dockerenv: bool = False
    ) -> RootFilesystem:
        """Create an empty snapshot on top of a tree, for a process to write to. bare: without the mount points of a
        container's root. dockerenv: with /.dockerenv. Raises DriverError(NOT_FOUND) if the tree no longer exists."""
        ...

    def directories(self, tree: Tree) -> tuple[str, ...]:
        """Return the directories of the snapshots, topmost first, to be mounted. Raises DriverError(NOT_FOUND)."""
        ...

    async def commit(
        self, snapshot: SnapshotID, stubs: Sequence[str] = (), *, below: Tree = (), with_parents: bool = False
    ) -> None:
        """Finish a snapshot; it must not be written to any more. stubs: mount points that were used. Those that are
        empty and not in the tree `below` it are removed; with_parents: also such parents."""
        ...

    async def cache_directory(self, name: str, tree: Tree, selector: str) -> str:
        """Return the path of a named directory that outlives builds. A new one starts with the tree's content at
        `selector`."""
        ...

    async def cache_mounts(self) -> tuple[CacheMount, ...]:
        """All such directories, measured."""
        ...

    async def discard_cache(self, name: str) -> bool:
        """Whether it was there."""
        ...

    async def disk(self) -> Disk:
        """Of the file system that holds everything."""
        ...

    def secret_directory(self) -> AbstractContextManager[SecretDirectory]:
        """Create a directory for the secrets of one process, which exists during the block."""
        ...

    async def edit(
        self, snapshot: SnapshotID, below: Tree, actions: Sequence[FileAction], sources: Sequence[Tree]
    ) -> None:
        """Make a committed snapshot by file operations on a tree, in order. Their inputs are indexes: -1 for the tree
        itself, otherwise into `sources`. Raises DriverError in BuildKit's words."""
        ...

    async def receive(
        self,
        snapshot: SnapshotID,
        archive: AsyncIterator[bytes],
        progress: Progress | None = None,
        preload: Sequence[str] = (),
    ) -> None:
        """Make a committed snapshot from a tar, compressed or not. All files belong to root.

        Args:
            preload: Paths that the caller is going to `read`. This only makes reading them faster.
        """
        ...

    async def synchronize(
        self,
        snapshot: SnapshotID,
        previous: SnapshotID | None,
        peer: Peer,
        progress: Progress | None = None,
        preload: Sequence[str] = (),
    ) -> Received:
        """A snapshot out of what a client sends by BuildKit's file protocol; committed. What is the same in an earlier
        snapshot is not asked for again. Raises DriverError, also when the client goes. preload: as in `receive`."""
        ...

    async def send(self, tree: Tree, peer: Peer) -> None:
        """Send a tree to a client with the same protocol."""
        ...

    def archive(self, tree: Tree) -> AsyncIterator[bytes]:
        """Yield a tar of a tree."""
        ...

    async def save(self, snapshot: SnapshotID, file: NewFile, chunks: AsyncIterator[bytes]) -> Digest:
        """A snapshot with one file; committed. Returns the digest of its content."""
        ...

    def populate(self, snapshot: SnapshotID) -> AbstractAsyncContextManager[str]:
        """A snapshot that another driver fills, for the length of the block: the path of an empty directory. It is
        committed behind the block."""
        ...

    async def write(
        self, snapshot: SnapshotID, files: Mapping[str, bytes], mode: int = 0o644, mtime_ns: int = 0
    ) -> None:
        """Make a committed snapshot with a few files at its top level, for content that is not an archive."""
        ...

    async def digests(self, tree: Tree, selections: Sequence[Selection]) -> tuple[str, ...]:
        """Return the digest of each selection's files: contents and attributes, without times. "" if nothing is
        selected."""
        ...

    async def read(self, tree: Tree, paths: Sequence[str], offset: int = 0, length: int = 0) -> Mapping[str, bytes]:
        """Return existing files by path. length: 0 for the whole file, at most 64 MiB."""
        ...

    async def entries(self, tree: Tree, path: str, *, inside: bool, pattern: str = "") -> tuple[Stat, ...]:
        """Return the attributes of a file, or of the files inside a directory, sorted; their paths are last names.
        pattern: for these names. Raises DriverError(NOT_FOUND)."""
        ...

    async def attest(self, snapshot: SnapshotID, tree: Tree, statements: Sequence[tuple[bytes, bytes]]) -> None:
        """Make a committed snapshot with a file for each in-toto statement, named by its index. statements: the text
        before and after the subjects. Those are the tree's regular files, without a leading slash."""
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

    async def restore(self, snapshot: SnapshotID, layer: ChainID, imported: ImportedLayer) -> None:
        """Make a committed snapshot with the files of a layer. imported: its blob, which the caller holds. `pack`
        returns it as long as it exists."""
        ...

    async def pack(
        self, snapshots: Sequence[SnapshotID], claim: Claim, latest_s: int | None = None
    ) -> list[ImportedLayer]:
        """Return the blob of each snapshot, which is made only once.

        One call writes its blobs one after the other, which is cheapest for small snapshots. Calls may be concurrent.

        Args:
            latest_s: Replaces later times of files.
        """
        ...

    async def store(self, snapshot: SnapshotID, imported: ImportedLayer, parent: ChainID | None) -> Layer:
        """Store a snapshot in the layer store, on top of `parent`. imported: from `pack`. The caller holds the layer
        first, because it may exist although this call is cancelled. The snapshot is unchanged."""
        ...

    async def has(self, tree: Tree) -> bool: ...

    async def discard(self, snapshot: SnapshotID) -> None:
        """Renamed at once, deleted in the background. No error if it does not exist."""
        ...

    async def recover(self) -> tuple[SnapshotID, ...]:
        """Call first after a start: discard snapshots that a power failure may have damaged. Returns the remaining
        ones."""
        ...

    async def snapshots(self) -> tuple[SnapshotID, ...]:
        """Return the existing snapshots that steps wrote, sorted."""
        ...

    async def usages(self, snapshots: Sequence[SnapshotID]) -> Mapping[SnapshotID, int]:
        """Return the bytes of files in each snapshot; 0 if it does not exist."""
        ...
