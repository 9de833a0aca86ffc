"""Paths under the data root, and the deletion of what is there.

Owns paths (docs/internals/design/storage.md) and the trash: deleted trees are renamed into it at once, and the sweeper
(store.py) deletes them later, so that no request waits for it. The constructor creates nothing.
"""

from __future__ import annotations

import contextlib
import os
import secrets

import msgspec

from engine.aggregates.values.ids import SHA256_DIGEST, ChainID, ContainerID, Digest
from engine.drivers.linux import libc
from engine.lib.errors import DriverError, ErrorKind

DIRECTORY_MODE = 0o710
"""The mode of everything under the data root, as in moby: only root and its group may pass."""


class DataRootLayout(msgspec.Struct, frozen=True):
    """The paths under one data root. `run` identifies this process, so that it never deletes its own temporaries."""

    data_root: str
    run: str = ""

    @property
    def content(self) -> str:
        return f"{self.data_root}/content/sha256"

    @property
    def partial(self) -> str:
        return f"{self.data_root}/content/partial"

    @property
    def layers(self) -> str:
        return f"{self.data_root}/layers"

    @property
    def rootfs(self) -> str:
        return f"{self.data_root}/rootfs"

    @property
    def builds(self) -> str:
        return f"{self.data_root}/builds"

    @property
    def cache_mounts(self) -> str:
        return f"{self.data_root}/cache-mounts"

    @property
    def temporary(self) -> str:
        return f"{self.data_root}/tmp"

    @property
    def trash(self) -> str:
        return f"{self.data_root}/trash"

    def blob(self, digest: Digest) -> str:
        return f"{self.content}/{hex_of(digest)}"

    def partial_blob(self, digest: Digest) -> str:
        return f"{self.partial}/{hex_of(digest)}"

    def layer(self, chain_id: ChainID) -> str:
        return f"{self.layers}/{hex_of(chain_id)}"

    def container(self, container_id: ContainerID) -> str:
        if len(container_id) < 2 or not container_id.isalnum():
            raise DriverError("storage", f"invalid container id {container_id!r}", kind=ErrorKind.INVALID)
        return f"{self.rootfs}/{container_id}"

    def snapshot(self, snapshot: str) -> str:
        """Return the directory of a build snapshot."""
        if len(snapshot) < 2 or not snapshot.isalnum():
            raise DriverError("storage", f"invalid id {snapshot!r}", kind=ErrorKind.INVALID)
        return f"{self.builds}/{snapshot}"

    def new_temporary(self, prefix: str) -> str:
        """Return a path for a new file or directory on the same file system, and create its parent."""
        return f"{create_top_directory(self.temporary)}/{prefix}-{self.run}-{secrets.token_hex(8)}"

    def discard(self, path: str) -> None:
        """Rename into the trash. Does nothing if the path does not exist."""
        if not os.path.isdir(self.trash):
            os.makedirs(self.trash, DIRECTORY_MODE, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):
            # Long names are shortened, because the suffix must fit too.
            os.rename(path, f"{self.trash}/{os.path.basename(path)[:200]}-{secrets.token_hex(8)}")

    def trash_is_empty(self) -> bool:
        return not _children(self.trash)

    def abandon_temporaries(self) -> None:
        """Delete what an earlier run left unfinished. Called at the start."""
        if os.path.isdir(grounds := f"{self.data_root}/grounds"):  # Earlier versions kept empty directories there.
            self.discard(grounds)
        with contextlib.suppress(OSError):  # Then `new_temporary` only returns a name. On a full disk it tries again.
            create_top_directory(self.temporary)
        for path in _children(self.temporary):
            if not self.run or f"{self.run}-" not in os.path.basename(path):
                self.discard(path)


def hex_of(digest: str) -> str:
    """Return the hexadecimal part of a digest. It is checked, because it becomes a file name."""
    if not SHA256_DIGEST.fullmatch(digest):
        raise DriverError("storage", f"invalid digest {digest!r}", kind=ErrorKind.INVALID)
    return digest[len("sha256:") :]


def mark_durable(parent: str, directories: list[str], mark: str) -> None:
    """Flush the file system of `parent`, then create the file `mark` in each of the directories that still exists."""
    if directories:
        libc.syncfs(parent)
    for directory in directories:
        with contextlib.suppress(FileNotFoundError):
            os.close(os.open(f"{directory}/{mark}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600))


def create_top_directory(path: str) -> str:
    """Create a directory whose children ext4 spreads over the disk, if it does not exist."""
    if not os.path.isdir(path):
        os.makedirs(path, DIRECTORY_MODE, exist_ok=True)
        libc.mark_top_directory(path)
    return path


def _children(path: str) -> list[str]:
    try:
        return [entry.path for entry in os.scandir(path)]
    except FileNotFoundError:
        return []
