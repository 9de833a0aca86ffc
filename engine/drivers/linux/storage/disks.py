"""Implements `Disks`. Mounts are found in the kernel's table, so a share that is mounted on a volume is not touched."""

import errno
import functools
import os
from collections.abc import Mapping, Sequence
from pathlib import PurePath

from engine.aggregates.values.data_root import Placement
from engine.drivers.linux import libc, mountinfo
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.storage.errors import as_driver_error
from engine.lib.errors import DriverError, ErrorKind, MissingDiskError


class LinuxDisks:
    """Implements `Disks`. Create it after the data root is locked, and before the log is opened."""

    def __init__(self, data_root: str) -> None:
        self._data_root = data_root
        # The open lock keeps the file system alive, so no other one can get its device number.
        self._root_status = os.stat(data_root)
        self._is_displaced = False

    def check_root(self) -> None:
        if not self._is_displaced:
            try:
                self._is_displaced = not os.path.samestat(os.stat(self._data_root), self._root_status)
            except OSError:
                self._is_displaced = True
        if self._is_displaced:
            message = (
                f"{self._data_root} is no longer the folder with the engine's open log, because a disk was mounted "
                "or has left, so the engine changes nothing until it is restarted"
            )
            raise MissingDiskError("use the data root", message, kind=ErrorKind.UNAVAILABLE, retriable=True)

    async def placements(self, paths: Sequence[str]) -> Mapping[str, Placement]:
        # A link may lead to a share that does not answer. That holds up only the calls that ask for the same paths.
        subject = f"{self._data_root}/{paths[-1]}" + (f" or one of {len(paths) - 1} other paths" if paths[1:] else "")
        with as_driver_error("examine"):
            return await user_paths.run_apart(subject, functools.partial(self._placements, paths), user_paths.TIMEOUT_S)

    def _placements(self, paths: Sequence[str]) -> dict[str, Placement]:
        mount_points = frozenset(user_paths.mount_points())

        @functools.cache
        def resolve(path: str) -> tuple[str, Placement | None]:
            if not path:
                return os.path.realpath(self._data_root), None
            parent, _, name = path.rpartition("/")
            real_parent, _ = resolve(parent)
            return _examine(f"{real_parent}/{name}", mount_points)

        return {path: placement for path in paths if (placement := resolve(path)[1]) is not None}

    async def mounts_in(self, path: str) -> Sequence[str]:
        tree = f"{self._data_root}/{path}"
        with as_driver_error("examine"):
            found = await user_paths.run_apart(tree, functools.partial(mounts_in, tree), user_paths.TIMEOUT_S)
        return [path + mount_point.removeprefix(tree) for mount_point in found]


def mounts_in(tree: str) -> list[str]:
    """Return the mount points at and below a path, each spelled with that path. Blocking."""
    parent, name = os.path.split(tree)
    real_tree = os.path.join(os.path.realpath(parent), name)
    inside = (point for point in user_paths.mount_points() if f"{point}/".startswith(f"{real_tree}/"))
    return [tree + point.removeprefix(real_tree) for point in inside]


def check_no_mounts(folder: str) -> None:
    """Raise DriverError if something is mounted in a volume's folder, which a rename would carry away. Blocking."""
    if mount_points := mounts_in(folder):
        raise DriverError("remove volume", f"volume has active mounts: {mount_points[0]}", kind=ErrorKind.CONFLICT)


def file_system_of(folder: str, data_root: str) -> str:
    """Return `DiskSpace.file_system` for a folder, which need not exist. Raises OSError."""
    try:
        if os.stat(folder).st_dev == os.stat(data_root).st_dev:
            return ""
    except FileNotFoundError:
        return ""
    # Subvolumes of btrfs share their space. They have devices of their own in stat(2), but not in this table.
    devices = {mount.mount_id: mount.device for mount in mountinfo.read()}
    device = devices.get(libc.mount_id_of(folder), folder)
    return "" if device == devices.get(libc.mount_id_of(data_root)) else device


def _examine(path: str, mount_points: frozenset[str]) -> tuple[str, Placement | None]:
    """Return where a path leads, and its placement. Its parents must be no links."""
    if path in mount_points:
        return path, Placement()
    try:
        os.readlink(path)
        target = os.path.realpath(path, strict=True)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENOTDIR):  # no link, or nothing there
            raise
        return path, None
    holders = (target, *map(str, PurePath(target).parents))
    return target, Placement(link_disk=next((holder for holder in holders if holder in mount_points), "/"))
