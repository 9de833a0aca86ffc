"""Port: the file trees of builds. A tree is a stack of parts. A part is what one step wrote.

Results stay where they were written. A step creates a part on top of a tree; when the part is sealed, the tree with the
new part is the step's result. Nothing is packed or copied between steps. Sealed parts never change. The log's events
decide which parts are kept (engine/aggregates/builder/build.py).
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

Part = str
"""An image layer's ChainID, or the id (64 hex digits) of what a step wrote."""
Tree = tuple[Part, ...]
"""Lowest part first. A tree without parts is empty."""


def is_layer(part: Part) -> bool:
    """Whether a part belongs to an image, and not to the step that wrote it."""
    return part.startswith("sha256:")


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
    """What a client sent. is_new: False when everything was there already; then no part was made. changed: how many
    files are not as in the earlier part, 0 without one; names: of the first of them. size: bytes that were sent."""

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
    """A method that fails or is cancelled while making a part leaves nothing of it."""

    async def begin(self, part: Part, below: Tree, *, bare: bool = False, dockerenv: bool = False) -> RootFilesystem:
        """Create an empty part on top of a tree, for a process to write to. bare: without the mount points of a
        container's root. dockerenv: with /.dockerenv. Raises DriverError(NOT_FOUND) if the tree no longer exists."""
        ...

    def directories(self, tree: Tree) -> tuple[str, ...]:
        """Return the directories of the parts, topmost first, to be mounted. Raises DriverError(NOT_FOUND)."""
        ...

    async def seal(
        self, part: Part, stubs: Sequence[str] = (), *, below: Tree = (), with_parents: bool = False
    ) -> None:
        """Finish a part; it must not be written to any more. stubs: mount points that were used. Those that are empty
        and not in the tree `below` it are removed; with_parents: also such parents."""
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

    async def edit(self, part: Part, below: Tree, actions: Sequence[FileAction], sources: Sequence[Tree]) -> None:
        """Make a sealed part by file operations on a tree, in order. Their inputs are indexes: -1 for the tree itself,
        otherwise into `sources`. Raises DriverError in BuildKit's words."""
        ...

    async def receive(
        self, part: Part, archive: AsyncIterator[bytes], progress: Progress | None = None, preload: Sequence[str] = ()
    ) -> None:
        """Make a sealed part from a tar, compressed or not. All files belong to root.

        Args:
            preload: Paths that the caller is going to `read`. This only makes reading them faster.
        """
        ...

    async def synchronize(
        self,
        part: Part,
        previous: Part | None,
        peer: Peer,
        progress: Progress | None = None,
        preload: Sequence[str] = (),
    ) -> Received:
        """A part out of what a client sends by BuildKit's file protocol; sealed. What is the same in an earlier part is
        not asked for again. Raises DriverError, also when the client goes. preload: as in `receive`."""
        ...

    async def send(self, tree: Tree, peer: Peer) -> None:
        """Send a tree to a client with the same protocol."""
        ...

    def archive(self, tree: Tree) -> AsyncIterator[bytes]:
        """Yield a tar of a tree."""
        ...

    async def save(self, part: Part, file: NewFile, chunks: AsyncIterator[bytes]) -> Digest:
        """A part with one file; sealed. Returns the digest of its content."""
        ...

    def filling(self, part: Part) -> AbstractAsyncContextManager[str]:
        """A part that another driver fills, for the length of the block: the path of an empty directory. It is sealed
        behind the block."""
        ...

    async def write(self, part: Part, files: Mapping[str, bytes], mode: int = 0o644, mtime_ns: int = 0) -> None:
        """Make a sealed part with a few files at its top level, for content that is not an archive."""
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

    async def attest(self, part: Part, tree: Tree, statements: Sequence[tuple[bytes, bytes]]) -> None:
        """Make a sealed part with a file for each in-toto statement, named by its index. statements: the text before
        and after the subjects. Those are the tree's regular files, without a leading slash."""
        ...

    async def opaque_parts(self, parts: Sequence[Part]) -> frozenset[Part]:
        """Return the parts with a directory that hides everything below it, as after `rm -r d; mkdir d`."""
        ...

    async def common_file(self, first: Tree, second: Tree) -> str:
        """Return the first path that is a regular file in both trees, without a leading slash; "" if there is none."""
        ...

    async def archive_time(self, part: Part) -> int:
        """Return the time of the newest file in an archive from `save`, ns; 0 if it is no archive."""
        ...

    async def subtract(self, part: Part, lower: Tree, upper: Tree) -> None:
        """Make a sealed part with the changes from one tree to another."""
        ...

    async def restore(self, part: Part, layer: ChainID, imported: ImportedLayer) -> None:
        """Make a sealed part with the files of a layer. imported: its blob, which the caller holds. `pack` returns it
        as long as it exists."""
        ...

    async def pack(self, parts: Sequence[Part], claim: Claim, latest_s: int | None = None) -> list[ImportedLayer]:
        """Return the blob of each part, which is made only once.

        One call writes its blobs one after the other, which is cheapest for small parts. Calls may be concurrent.

        Args:
            latest_s: Replaces later times of files.
        """
        ...

    async def store(self, part: Part, imported: ImportedLayer, parent: ChainID | None) -> Layer:
        """Store a part in the layer store, on top of `parent`. imported: from `pack`. The caller holds the layer
        first, because it may exist although this call is cancelled. The part is unchanged."""
        ...

    async def has(self, tree: Tree) -> bool: ...

    async def discard(self, part: Part) -> None:
        """Renamed at once, deleted in the background. No error if it does not exist."""
        ...

    async def recover(self) -> tuple[Part, ...]:
        """Call first after a start: discard parts that a power failure may have damaged. Returns the remaining ones."""
        ...

    async def parts(self) -> tuple[Part, ...]:
        """Return the existing parts that steps wrote, sorted."""
        ...

    async def usages(self, parts: Sequence[Part]) -> Mapping[Part, int]:
        """Return the bytes of files in each part; 0 if it does not exist."""
        ...
