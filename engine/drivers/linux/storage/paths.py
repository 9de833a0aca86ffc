"""Paths under the data root, and the deletion of what is there.

Owns paths (docs/internals/design/storage.md) and the trash: deleted trees are renamed into it at once, and the sweeper
(store.py) deletes them later, so that no request waits for it. The constructor creates nothing.

A rename cannot leave a mount or a btrfs subvolume. A folder that is one therefore gets its own `.tmp` and `.trash`, and
`volumes` also its own `.kept` and `.snapshots`. No object has a name that begins with a dot.
"""

import contextlib
import errno
import functools
import os
import secrets
from collections.abc import Callable, Iterable

import msgspec

from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import HEX_ID, SHA256_DIGEST, ChainID, ContainerID, Digest
from engine.drivers.linux import libc
from engine.drivers.linux.storage.errors import as_driver_error
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import is_directory
from engine.lib.removal import remove_entries

DIRECTORY_MODE = 0o710
"""The mode of everything under the data root, as in moby: only root and its group may pass."""


class DataRootLayout(msgspec.Struct, frozen=True):
    """The paths under one data root.

    Attributes:
        run: Identifies this process, so that it never deletes its own temporaries.
        check_root: See `Disks.check_root`. Whatever changes files without a request calls it first.
    """

    data_root: str
    run: str = ""
    check_root: Callable[[], None] = lambda: None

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
    def volumes(self) -> str:
        return f"{self.data_root}/volumes"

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

    def reachable(self, name: str, directory: str) -> str:
        """Return the folder `name`, such as `tmp`, to and from which the entries of a directory can be renamed.

        Raises:
            OSError: One of the two cannot be examined.
        """
        shared = f"{self.data_root}/{name}"
        return shared if can_rename(shared, directory) else self._private(name, directory)

    def _private(self, name: str, path: str) -> str:
        top_folder = os.path.relpath(path, self.data_root).partition("/")[0]
        return f"{self.data_root}/{top_folder}/.{name}"

    def all_named(self, name: str) -> list[str]:
        """Return every folder that `reachable` can return for a name. Most of them do not exist."""
        private = (f"{self.data_root}/{folder}/.{name}" for folder in (*DataFolder, "tmp"))
        return [f"{self.data_root}/{name}", *private]

    def volume_copies(self, name: str) -> tuple[str, str]:
        """Return the two places of the folder `kept` or `snapshots`."""
        return f"{self.data_root}/{name}", f"{self.volumes}/.{name}"

    def volume_copy(self, name: str, entry: str) -> str:
        """Return the path of an entry of `kept` or `snapshots`. One that does not exist has it in the first place."""
        shared, private = (f"{folder}/{entry}" for folder in self.volume_copies(name))
        with as_driver_error("find files"):
            try:
                os.lstat(private)
            except FileNotFoundError:
                return shared
        return private

    def new_temporary(self, prefix: str, *, into: str = "") -> str:
        """Return a path for a new file or directory, and create its parent.

        Args:
            prefix: The start of its name.
            into: The directory into which it will be renamed, if any.
        """
        self.check_root()
        parent = self.reachable("tmp", into) if into else self.temporary
        return f"{create_top_directory(parent)}/{prefix}-{self.run}-{secrets.token_hex(8)}"

    def discard(self, path: str) -> None:
        """Rename into the trash of the path's file system. Does nothing if the path does not exist."""
        self.check_root()
        try:
            _move_to_trash(path, self.trash)
        except OSError as error:
            if error.errno != errno.EXDEV:
                raise
            _move_to_trash(path, self._private("trash", path))

    def filled_trashes(self) -> list[str]:
        """Return the trash folders that have entries. One on a failed disk does not keep the others full."""
        self.check_root()
        filled = []
        for trash in self.all_named("trash"):
            with contextlib.suppress(OSError):
                if _children(trash):
                    filled.append(trash)
        return filled

    def prepare_scratch_folders(self) -> None:
        """Create the folders for temporaries and trash, while there is room for them. Called at the start."""
        for folder in DataFolder:
            with contextlib.suppress(OSError):  # Their first use tries again.
                trash = self.reachable("trash", f"{self.data_root}/{folder}")
                os.makedirs(trash, DIRECTORY_MODE, exist_ok=True)
        for directory in (self.temporary, self.content, self.layers, self.rootfs, self.cache_mounts):
            with contextlib.suppress(OSError):
                create_top_directory(self.reachable("tmp", directory))

    def abandon_temporaries(self) -> None:
        """Delete what an earlier run left unfinished. Called at the start."""
        for path in (path for folder in self.all_named("tmp") for path in _children(folder)):
            name = os.path.basename(path)
            is_current = bool(self.run) and f"{self.run}-" in name
            if not is_current and name != ".trash":
                with contextlib.suppress(OSError):  # A mount point stays. After other errors, the next start tries.
                    self.discard(path)


def _move_to_trash(path: str, trash: str) -> None:
    if not is_directory(trash):
        os.makedirs(trash, DIRECTORY_MODE, exist_ok=True)
    # Long names are shortened, because the suffix must fit too.
    target = f"{trash}/{os.path.basename(path)[:200]}-{secrets.token_hex(8)}"
    with contextlib.suppress(FileNotFoundError):
        try:
            os.rename(path, target)
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            # The trash needs a new block for the name; on xfs already for the fourth. This cannot wait for the
            # sweeper, whose worker needs the calling thread.
            remove_entries(trash)
            os.rename(path, target)


def can_rename(first: str, second: str) -> bool:
    """Return whether entries can be renamed between two directories, which need not exist yet. Raises OSError."""
    return _mount_and_device(first) == _mount_and_device(second)


def _mount_and_device(directory: str) -> tuple[int, int]:
    """Binds of one disk differ only in the mount, and btrfs subvolumes only in the device."""
    try:
        return libc.mount_id_of(directory), os.stat(directory).st_dev
    except FileNotFoundError:
        return _mount_and_device(os.path.dirname(os.path.abspath(directory)))


@functools.lru_cache(maxsize=1024)  # Each start asks several times for each layer of its image.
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
    if not is_directory(path):
        os.makedirs(path, DIRECTORY_MODE, exist_ok=True)
        libc.mark_top_directory(path)
    return path


def stored_ids(folders: Iterable[str]) -> list[str]:
    """Return the entries of folders that are named by an id. Others, such as `lost+found`, are not the engine's."""
    names = (os.path.basename(path) for folder in folders for path in _children(folder))
    return sorted(filter(HEX_ID.fullmatch, names))


def _children(path: str) -> list[str]:
    try:
        return [entry.path for entry in os.scandir(path)]
    except FileNotFoundError:
        return []
