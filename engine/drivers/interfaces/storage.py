"""The interfaces to blobs, layers, root file systems and the files in them. Every method is idempotent.

The store has verified blobs by digest, and unpacked layers by ChainID. Image events decide what is kept.
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from typing import Protocol

import msgspec

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.container.recipe import CopiedFile
from engine.aggregates.values.data_root import Placement
from engine.aggregates.values.ids import ChainID, ContainerID, DiffID, Digest
from engine.aggregates.values.image.descriptor import GZIP, Codec
from engine.aggregates.values.image.descriptor import Descriptor as Descriptor
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.target import StoredManifest
from engine.drivers.interfaces.runtime import RootFilesystem

Progress = Callable[[int, int], None]
"""Called with (bytes done, total bytes or 0)."""

Claim = Callable[[Sequence[Digest]], Awaitable[None]]
"""Awaited with the digests of received content, before the store looks for it or adds it. The caller leases them, so
that they are not discarded meanwhile."""


async def chunks_of(body: bytes, offset: int = 0) -> AsyncIterator[bytes]:
    """Turn bytes into a stream, such as the source of a blob."""
    yield body[offset:]


class Layer(msgspec.Struct, frozen=True, kw_only=True):
    """A layer in the store, with the total size of its files in bytes."""

    chain_id: ChainID
    diff_id: DiffID
    size: int


class VerifiedLayer(msgspec.Struct, frozen=True, kw_only=True):
    """A stored blob whose decompressed bytes have this DiffID.

    Only the driver's verifier makes one (tests/architecture/test_verified_layers.py). Whatever adds an image or sends
    one away takes this type, and not the word of a manifest or of the log.
    """

    diff_id: DiffID
    blob: Descriptor


class StoredLayer(Layer, frozen=True, kw_only=True):
    """A layer in the store, with one of the blobs that contain it."""

    content: VerifiedLayer


class PathStat(msgspec.Struct, frozen=True, kw_only=True):
    """Docker's stat of a path in a container. `mode` is Go's os.FileMode, and `mtime` is in RFC 3339."""

    name: str
    size: int
    mode: int
    mtime: str
    link_target: str


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """An entry of `docker diff`. `kind` is 0 for modified, 1 for added and 2 for deleted."""

    path: str
    kind: int


class DiskSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The size and the free space of a file system, in bytes.

    Attributes:
        file_system: Tells it from other file systems until the next boot; "" for that of the data root.
    """

    total: int
    free: int
    is_out_of_inodes: bool = False
    file_system: str = ""


class Disks(Protocol):
    """Looks at the mounts and links in the data root. Paths are relative to it."""

    def check_root(self) -> None:
        """Check that the data root's path still leads to the folder with the open log.

        Raises:
            MissingDiskError: It does not, or at some time did not.
        """
        ...

    async def placements(self, paths: Sequence[str]) -> Mapping[str, Placement]:
        """Return those of the paths that are mount points, or links whose target exists. Raises DriverError."""
        ...

    async def mounts_in(self, path: str) -> Sequence[str]:
        """Return the mount points at and below a path. If that is a link, there are none. Raises DriverError."""
        ...


class StorageInventory(msgspec.Struct, frozen=True, kw_only=True):
    """Everything in the store. `partial` lists the incomplete blobs of `BlobStore.ingest` with `resume`."""

    blobs: tuple[Digest, ...] = ()
    partial: tuple[Digest, ...] = ()
    layers: tuple[ChainID, ...] = ()
    containers: tuple[ContainerID, ...] = ()


class BlobReader(Protocol):
    """Reads verified content by its digest."""

    def path(self, digest: Digest) -> str: ...

    async def has(self, digest: Digest) -> bool: ...

    async def read(self, digest: Digest) -> bytes:
        """Return a small blob (manifest, config), at most 8 MiB."""
        ...

    def stream(self, digest: Digest, offset: int = 0) -> AsyncIterator[bytes]:
        """Yield a blob in chunks, from `offset` on. Raises DriverError(NOT_FOUND) before the first chunk."""
        ...


class BlobStore(BlobReader, Protocol):
    """Verified content by digest."""

    async def ingest(
        self,
        source: AsyncIterator[bytes],
        expected: Digest | None = None,
        *,
        size: int | None = None,
        progress: Progress | None = None,
        resume: bool = False,
    ) -> Descriptor:
        """Store a stream as a blob, which becomes visible once it is verified.

        Args:
            source: The content.
            expected: The digest that it must have.
            size: The blob's size in bytes, according to the descriptor. A longer stream is rejected.
            progress: Called as the content arrives.
            resume: The stream starts after the first `partial(expected)` bytes. If it breaks off, the received bytes
                are kept until `discard` or a mismatch, even across a crash. Only one such call per digest may run at a
                time.

        Raises:
            DriverError: INVALID on a mismatch, or DISK_FULL. Nothing is stored then.
        """
        ...

    async def partial(self, digest: Digest) -> int:
        """Return how many bytes of an incomplete blob exist (`ingest` with `resume`). They are not verified."""
        ...

    async def discard(self, digest: Digest) -> None:
        """Remove a blob, complete or not."""
        ...

    async def discard_partial(self, digest: Digest) -> None:
        """Remove only an incomplete blob."""
        ...


class LayerReader(Protocol):
    """Looks up layers."""

    async def lookup(self, chain_id: ChainID) -> Layer | None: ...

    async def inventory(self) -> StorageInventory: ...

    async def borrowed(self) -> Mapping[ChainID, str]:
        """Return the layers whose files are those of a build's snapshot, with its id. They stay until both are gone."""
        ...


class LayerStore(LayerReader, Protocol):
    """Layers by ChainID."""

    async def unpack(
        self, blob: Digest, media_type: str, diff_id: DiffID, parent: ChainID | None, progress: Progress | None = None
    ) -> StoredLayer:
        """Decompress a blob, verify its DiffID, and unpack it on top of `parent`.

        If the layer is unpacked already, the blob is still verified.

        Raises:
            DriverError: INVALID for a corrupt or malicious archive. Nothing is stored then.
        """
        ...

    async def verify(self, blob: Descriptor, diff_id: DiffID) -> VerifiedLayer:
        """Check that a stored blob decompresses to a DiffID. Only the first check of a blob reads it.

        Returns:
            The pair, with the size and the compression that the blob really has.

        Raises:
            DriverError: INVALID if the blob has other content; NOT_FOUND if it is missing.
        """
        ...

    async def add_packed(self, content: VerifiedLayer, parent: ChainID | None) -> StoredLayer:
        """Add a layer on top of `parent` without creating its files. They are unpacked when they are first needed."""
        ...

    def unpacking_ahead(self, blob: Descriptor, diff_id: DiffID) -> AbstractAsyncContextManager[None]:
        """Unpack a blob while it arrives (`BlobStore.ingest` with `resume`), so that `unpack` in the block ends sooner.

        The files are used only after the blob is verified. If `unpack` has not used them, they are deleted after the
        block. Errors are left to `unpack`.
        """
        ...

    async def discard_layer(self, chain_id: ChainID) -> None: ...


class RootfsReader(Protocol):
    """Describes and measures the read-write layers of containers."""

    def lowers(self, chain: Sequence[ChainID]) -> tuple[str, ...]:
        """Return the directories of layers, topmost first, for a chain that is lowest first. Does no I/O."""
        ...

    def locate(self, container_id: ContainerID, chain: Sequence[ChainID]) -> RootFilesystem:
        """Return the directories of a container's root, which need not exist. Does no I/O."""
        ...

    def describe(self, container_id: ContainerID, chain: Sequence[ChainID]) -> Mapping[str, str]:
        """Return the directories of the layers as `GraphDriver.Data`. Reads nothing from disk."""
        ...

    async def usages(
        self, container_ids: Sequence[ContainerID], *, allocated: bool = False
    ) -> Mapping[ContainerID, int]:
        """Return the size of each read-write layer in bytes, which requires reading all of its directories.

        A missing layer has the size 0. One that cannot be measured is omitted. With `allocated`, the holes of files in
        an overlay's layer do not count.
        """
        ...

    async def changes(self, container_id: ContainerID) -> tuple[Change, ...]: ...


class RootFilesystems(RootfsReader, Protocol):
    """The read-write layer of each container."""

    async def prepare(
        self,
        container_id: ContainerID,
        chain: Sequence[ChainID],
        *,
        volatile: bool,
        limit_bytes: int = 0,
        must_exist: bool = False,
    ) -> RootFilesystem:
        """Create a container's read-write layer on top of `chain` (lowest first), or return the existing one.

        `limit_bytes` becomes the quota of a new layer, if the file system has quotas; 0 means no limit.

        Raises:
            DriverError: With `must_exist`, the layer is missing. No empty one takes its place.
        """
        ...

    async def unpack_lowers(self, chain: Sequence[ChainID]) -> None:
        """Create the directories that `lowers` names, if their layers are still packed. `prepare` does that too."""
        ...

    async def discard_rootfs(self, container_id: ContainerID) -> None:
        """Remove a read-write layer. Its files are deleted in the background."""
        ...

    async def diff_layer(self, container_id: ContainerID, claim: Claim) -> VerifiedLayer:
        """Store the read-write layer as a layer's blob (whiteouts as .wh. files), after `claim`."""
        ...


class FileReader(Protocol):
    """Reads the files of a container, running or not. Symlinks are resolved inside its root."""

    async def stat(self, root: FilesRoot, path: str) -> PathStat: ...

    def archive(self, root: FilesRoot, path: str) -> AsyncIterator[bytes]:
        """Yield a tar of the path. Raises DriverError(NOT_FOUND) before the first chunk."""
        ...

    def export(self, root: FilesRoot) -> AsyncIterator[bytes]:
        """Yield a tar of the whole tree.

        A root without `pid` and `mounts` excludes the volumes. That also works while the container runs.
        """
        ...


class Files(FileReader, Protocol):
    """Reads and writes the files of a container."""

    async def extract(
        self,
        root: FilesRoot,
        path: str,
        archive: AsyncIterator[bytes],
        *,
        no_overwrite_dir_non_dir: bool,
        copy_uid_gid: bool,
        keeps_files: bool = False,
    ) -> list[CopiedFile] | None:
        """Unpack a tar, compressed or not, into a directory.

        Returns:
            With `keeps_files`, the files that are outside the mounts. None without it, or if they cannot be kept.

        Raises:
            DriverError: NOT_FOUND; or INVALID if the path is read-only or no directory, or the data is no archive.
        """
        ...


class FilesMount(msgspec.Struct, frozen=True, kw_only=True):
    """A volume, bind or image to mount in a stopped container's root.

    Attributes:
        subpath: The path inside the source to mount. Symlinks cannot lead out of the source.
        lowers: The directories of an image, topmost first.
        id_map: The mapping from the owners that the container sees to those on disk, if it is not the engine's.
        maps_owner: It is an `idmap` bind. Files that are extracted into it get its owner.
    """

    source: str
    destination: str
    rw: bool
    subpath: str = ""
    lowers: tuple[str, ...] = ()
    id_map: IdMap | None = None
    maps_owner: bool = False
    optional: bool = False
    """Left out if the source does not exist."""


class FilesRoot(msgspec.Struct, frozen=True, kw_only=True):
    """A container's file tree.

    Attributes:
        requested_name: The name by which the client referred to the container, for error messages.
        pid: The process through whose /proc/<pid>/root the tree is reached. With 0, `rootfs` and `mounts` are mounted.
        user: The container's `User`, who owns extracted files with `copy_uid_gid`.
        working_directory: A directory to create if it is missing, or "".
        running: The pid of the running container whose root is `rootfs`, or 0. Its mount is used then, because the
            layers must not be mounted twice.
        remapped: Whether the container has a user namespace, if the engine uses them. Volumes then have the owners that
            the container sees.
    """

    container_id: ContainerID
    requested_name: str = ""
    pid: int
    rootfs: RootFilesystem
    mounts: tuple[FilesMount, ...] = ()
    readonly: bool = False
    user: str = ""
    working_directory: str = ""
    running: int = 0
    remapped: bool = True
    withheld: tuple[str, ...] = ()
    """Files in the container that are empty in archives, by whichever path they are reached."""
    drops_privileges: bool = False
    """Whether the archive of a path leaves out setuid and setgid bits and file capabilities. An export keeps them."""


class LoadedLayer(msgspec.Struct, frozen=True, kw_only=True):
    """A layer of an archive: its blob as found there, and the expected DiffID."""

    diff_id: DiffID
    blob: Descriptor


class LoadedImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image of an archive, all of whose blobs are in the store.

    Attributes:
        layers: The layers, lowest first.
        references: The image's canonical names, with tags.
        index: The index that the references stand for, if the image came with one.
        attachments: The attestations and artifacts in that index. Only its first image has them.
    """

    config: Descriptor
    manifest: Descriptor
    layers: tuple[LoadedLayer, ...]
    references: tuple[str, ...] = ()
    index: Descriptor | None = None
    attachments: tuple[StoredManifest, ...] = ()


class SavedImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image to write to an archive.

    Attributes:
        manifest: None if it has none yet.
        references: The image's names in the archive.
        part: Whether it is included only as a member of an index.
        annotations: The annotations for its entries in `index.json`.
    """

    config: Descriptor
    manifest: Descriptor | None
    layers: tuple[VerifiedLayer, ...]
    references: tuple[str, ...] = ()
    part: bool = False
    annotations: Mapping[str, str] = {}


class SavedIndex(msgspec.Struct, frozen=True, kw_only=True):
    """An index of some of the images in an archive.

    Attributes:
        references: The names that stand for it.
        manifests: The manifests of its images, which need no entry of their own in `index.json`.
        blobs: The manifests of its attestations and artifacts, and their blobs.
        annotations: The annotations for its entries in `index.json`.
    """

    index: Descriptor
    references: tuple[str, ...]
    manifests: tuple[Digest, ...] = ()
    blobs: tuple[Descriptor, ...] = ()
    annotations: Mapping[str, str] = {}


FindLayer = Callable[[ChainID], Descriptor | None]
"""Returns the blob of a layer that an image in the store has, or None."""


class ImageArchives(Protocol):
    """Reads and writes images as tar archives. Blobs are claimed before they are stored."""

    def load(
        self,
        source: AsyncIterator[bytes],
        claim: Claim,
        platforms: Sequence[Platform] = (),
        progress: Progress | None = None,
        find_layer: FindLayer = lambda _: None,
    ) -> AbstractAsyncContextManager[tuple[LoadedImage, ...]]:
        """Load a docker-archive or an OCI layout, compressed or not.

        The caller must call `LayerStore.unpack` for the layers within the block. That is fast, because they are
        unpacked while the archive arrives. `platforms` selects among the images of an index; by default all are loaded.
        An archive may leave out the layers that `find_layer` finds, as those of docker-squash do.

        Raises:
            DriverError: INVALID for a malformed archive. Nothing is stored then.
        """
        ...

    async def import_layer(self, source: AsyncIterator[bytes], claim: Claim) -> VerifiedLayer:
        """Load a tar of a root file system, compressed or not."""
        ...

    async def compress_layer(self, layer: VerifiedLayer, claim: Claim, codec: Codec = GZIP) -> VerifiedLayer:
        """Store a layer with another codec as a separate blob. The same layer always gives the same bytes."""
        ...

    def save(self, images: Sequence[SavedImage], indexes: Sequence[SavedIndex] = ()) -> AsyncIterator[bytes]:
        """Yield an OCI layout with Docker's `manifest.json` and `repositories`. The output is reproducible."""
        ...


class RotatedFile(msgspec.Struct, frozen=True, kw_only=True):
    """An older file of a log, with its size in bytes and the time of its last write in ns."""

    size: int
    written_at: int


class OutputFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The files of one container's log. The rotated ones are oldest first."""

    current_bytes: int = 0
    rotated: tuple[RotatedFile, ...] = ()

    @property
    def size(self) -> int:
        return self.current_bytes + sum(file.size for file in self.rotated)


class FolderReader(Protocol):
    """Finds the folders of containers, and their log files."""

    def path(self, container_id: ContainerID) -> str: ...

    def etc_path(self, container_id: ContainerID) -> str:
        """Return the folder with the generated files of /etc of a container's latest run."""
        ...

    async def list_folders(self) -> tuple[ContainerID, ...]: ...

    async def output_files(self, log_paths: Mapping[ContainerID, str]) -> Mapping[ContainerID, OutputFiles]:
        """Return the files of logs, given the paths of their current files. A missing log is empty."""
        ...


class ContainerFolders(FolderReader, Protocol):
    """The logs of a container in `<data-root>/containers/<id>/`, and its generated files."""

    async def write(self, container_id: ContainerID, files: Mapping[str, str]) -> str:
        """Write small files (hosts, hostname, resolv.conf) for a start, and return their folder. Also creates `path`.

        Existing files are overwritten in place, so that a running container sees the change through its bind mounts.
        """
        ...

    async def read(self, container_id: ContainerID, name: str) -> str:
        """Return one of these files, or its beginning if it is too large to edit; "" if it does not exist."""
        ...

    async def edit(self, container_id: ContainerID, name: str, change: Callable[[str], str]) -> None:
        """Change one of these files in place, if it exists. The container may have changed it before.

        Raises:
            DriverError: The file is too large.
        """
        ...

    async def discard(self, container_id: ContainerID) -> None: ...

    async def growth(self, container_id: ContainerID) -> int:
        """Return the bytes that hosts, hostname and resolv.conf take on disk, beyond their usual size."""
        ...

    async def discard_rotated(self, log_path: str, count: int) -> Sequence[int]:
        """Delete up to `count` of a log's oldest rotated files at once, and return their sizes in bytes."""
        ...
