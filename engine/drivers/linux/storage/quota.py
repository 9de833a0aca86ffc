"""Limits the size of directory trees with project quotas (xfs mounted with `pquota`, ext4 with `prjquota`).

Owns the choice of project numbers: each limited directory under the data root has its own. A directory is limited while
it is empty, because new files inherit its project. Sources: linux/dqblk_xfs.h, linux/fs.h; moby
daemon/internal/quota/projectquota.go.
"""

import contextlib
import errno
import fcntl
import os
import struct
from collections.abc import Iterator

from engine.drivers.linux import libc
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.lib.files import closing_fd, has_entry, is_directory

_PARENTS = ("rootfs", "volumes", "snapshots", "kept", "tmp", "trash")
"""The folders with limited directories. A deleted tree counts for its project until it is really deleted, so the trash
is included."""
_SYS_QUOTACTL_FD = 443
_SET_LIMIT = (ord("X") << 8 | 4) << 8 | 2
"""Q_XSETQLIM for project quotas."""
_DISK_QUOTA = struct.Struct("=bbHI6Q2i2H4bQQQiHh8s")
_VERSION, _PROJECT, _SOFT_AND_HARD_BLOCKS = 1, 2, 0b1100
_BLOCK_BYTES = 512
_GET_ATTRIBUTES, _SET_ATTRIBUTES = 0x801C581F, 0x401C5820
_ATTRIBUTES = struct.Struct("=5I8s")
_INHERITED = 0x200


def supported(data_root: str, directory: str) -> bool:
    """Whether trees in a directory of the data root can be limited. Tested with a project that has no files."""
    try:
        with _free_project(data_root) as project:
            _set_limit(directory if has_entry(directory) else data_root, project, 0)
    except OSError:
        return False
    return True


def limit(directory: str, data_root: str, limit_bytes: int) -> None:
    """Limit the size of an empty directory in one of the `_PARENTS`. Raises OSError."""
    with _free_project(data_root) as project:
        _set_limit(directory, project, limit_bytes)
        with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
            flags, extent, extents, _, cow, rest = _attributes(fd)
            fcntl.ioctl(fd, _SET_ATTRIBUTES, _ATTRIBUTES.pack(flags | _INHERITED, extent, extents, project, cow, rest))


@contextlib.contextmanager
def _free_project(data_root: str) -> Iterator[int]:
    """Yield an unused project number, under a lock, because layers are created concurrently.

    It is higher than that of any tree, and than the data root's own, which an administrator may have set.
    """
    with closing_fd(os.open(data_root, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        fcntl.flock(fd, fcntl.LOCK_EX)
        parents = [parent for name in _PARENTS for parent in DataRootLayout(data_root).all_named(name)]
        trees = [tree for parent in parents if is_directory(parent) for tree in os.scandir(parent)]
        projects = [_project_of(tree.path) for tree in trees if tree.is_dir(follow_symlinks=False)]
        yield max([_project_of(data_root), *map(_project_of, parents), *projects]) + 1


def _project_of(path: str) -> int:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    except FileNotFoundError:
        return 0
    try:
        return int(_attributes(fd)[3])
    except OSError as error:
        if error.errno in (errno.ENOTTY, errno.EOPNOTSUPP):
            return 0  # a file system without projects
        raise
    finally:
        os.close(fd)


def _attributes(fd: int) -> tuple[int, int, int, int, int, bytes]:
    """Read struct fsxattr: flags, extent size, extents, project, extent size of copies, padding."""
    buffer = bytearray(_ATTRIBUTES.size)
    fcntl.ioctl(fd, _GET_ATTRIBUTES, buffer)
    flags, extent, extents, project, cow, rest = _ATTRIBUTES.unpack(buffer)
    return flags, extent, extents, project, cow, rest


def _set_limit(directory: str, project: int, limit_bytes: int) -> None:
    blocks = limit_bytes // _BLOCK_BYTES
    quota = _DISK_QUOTA.pack(
        _VERSION, _PROJECT, _SOFT_AND_HARD_BLOCKS, project, blocks, blocks, *([0] * 18), bytes(8)
    )  # fmt: skip
    with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as fd:
        libc.syscall(_SYS_QUOTACTL_FD, fd, _SET_LIMIT, project, quota, filename=directory)
