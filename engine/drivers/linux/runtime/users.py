"""Implements `Identities`: looks users up in a worker (storage/tasks/users.py), and caches the results.

The engine never reads a container's passwd or group file. It only compares their inodes and times with those of the
cached results, so that most starts and execs need no worker. It finds them in the layers in the data root, and never
below /proc/PID/root, where the container decides what is mounted.
"""

import contextlib
import os
import stat
import time
from collections.abc import Iterator, Sequence
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.linux import mountinfo
from engine.drivers.linux.host.user_paths import container_deadline
from engine.drivers.linux.runtime.start_errors import not_running
from engine.drivers.linux.sandbox.launcher import Call, Launcher, Task
from engine.drivers.linux.sandbox.trees import OpenFile, Overlay
from engine.drivers.linux.storage.tasks.fields import FileOwner, ResolveFields, RunningUserFields, User, UserFields
from engine.drivers.linux.storage.tree.overlay_view import is_opaque, is_whiteout
from engine.drivers.linux.storage.workers import ENTER_CONTAINER, READ_TREES
from engine.formats.oci.spec import Identity
from engine.lib.concurrency.caches import Cache
from engine.lib.errors import DriverError
from engine.lib.files import closing_fd
from engine.lib.printable import printable

_FUNCTION = "engine.drivers.linux.storage.tasks.users:look_up_user"
LOOK_UP = Task(_FUNCTION, UserFields[Overlay], User, READ_TREES)
LOOK_UP_IN_RUNNING = Task(_FUNCTION, RunningUserFields[OpenFile], User, READ_TREES, enter=ENTER_CONTAINER)
LOOK_UP_OWNER = Task(
    "engine.drivers.linux.storage.tasks.users:look_up_owner", ResolveFields[Overlay], FileOwner, READ_TREES
)
CACHED_BYTES_MAX = 1 << 20
MIN_FILE_AGE_NS = 1_000_000_000
"""After this time, another change of a file would have a different time."""
WORKERS_PER_CONTAINER = 2
_MOUNT_TABLE_BYTES_MAX = 256 << 10
_COVERING_MOUNTS = ("/", "/etc", "/etc/passwd", "/etc/group")
_OPERATION = "resolve user"
_FILES = ("passwd", "group")
_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC


class Stamp(NamedTuple):
    """Identifies a version of a file. It is the same in a layer and in an overlay that shows the file."""

    inode: int = 0
    size: int = 0
    modified_ns: int = 0
    changed_ns: int = 0

    @classmethod
    def of(cls, status: os.stat_result) -> Stamp:
        return cls(status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)


Stamps = tuple[Stamp, ...]
"""The stamps of passwd and group. A missing file has zeros."""
_Query = tuple[str, tuple[str, ...]]
"""The user and the additional groups."""


class _Key(NamedTuple):
    """A key of the cache. One of the last three fields says which files the result is from."""

    query: _Query
    layers: tuple[str, ...] | None = None
    image_files: Stamps | None = None
    container_files: tuple[str, Stamps | None] | None = None


class LinuxIdentities:
    """Looks users up, with a cache.

    A result that was read from an image serves all containers with the same files. One that was read from a container
    serves only that container, which could have changed its files during the look-up.

    Args:
        launcher: Starts the workers.
        limiter: Limits the threads that wait for the disk, and the workers that read layers.
    """

    def __init__(self, launcher: Launcher, limiter: trio.CapacityLimiter) -> None:
        self._launcher = launcher
        self._limiter = limiter
        self._cache = Cache[_Key, Identity](CACHED_BYTES_MAX)
        self._own_limiters = WeakValueDictionary[str, trio.CapacityLimiter]()

    async def resolve(self, user: str, groups: Sequence[str], rootfs: RootFilesystem) -> Identity:
        with _as_driver_error():
            return await self._in_layers((user, tuple(groups)), rootfs)

    async def resolve_running(
        self, user: str, groups: Sequence[str], rootfs: RootFilesystem, container_id: str, pid: int
    ) -> Identity:
        query = (user, tuple(groups))
        with _as_driver_error():
            stamps = await trio.to_thread.run_sync(_stamps_of_running, pid, rootfs, limiter=self._limiter)
            own_key = _Key(query, container_files=(container_id, stamps))
            if identity := self._cache.get(_Key(query, image_files=stamps)) or self._cache.get(own_key):
                return identity
            is_cacheable = _are_old_enough(stamps)
            identity = await self._in_running(query, container_id, pid)
        if is_cacheable:
            self._cache.add(own_key, identity)
        return identity

    async def owner_in_image(self, path: str, rootfs: RootFilesystem) -> tuple[int, int]:
        with _as_driver_error():
            async with self._limiter:
                return await self._launcher.run(LOOK_UP_OWNER(tree=Overlay(rootfs.image), path=path))

    async def _in_running(self, query: _Query, container_id: str, pid: int) -> Identity:
        user, groups = query
        # The container's file system may never answer. That must delay only this container.
        limiter = self._own_limiters.setdefault(container_id, trio.CapacityLimiter(WORKERS_PER_CONTAINER))
        try:
            process = os.open(f"/proc/{pid}", _DIRECTORY)
        except FileNotFoundError, ProcessLookupError:
            raise not_running(_OPERATION, container_id) from None
        with closing_fd(process), container_deadline(_OPERATION):
            call = LOOK_UP_IN_RUNNING(
                root="/", user=user, groups=groups, process=OpenFile(process), with_mounts=True, writable=False
            )
            async with limiter:
                return _identity(await self._launcher.run(call, container_id=container_id))

    async def _in_layers(self, query: _Query, rootfs: RootFilesystem) -> Identity:
        is_unchanged = _is_empty(rootfs.upper)
        if is_unchanged and (identity := self._cache.get(_Key(query, layers=rootfs.lowers))):
            return identity
        user, groups = query
        layers = (rootfs.upper, *rootfs.lowers)
        stamps, image_stamps = await trio.to_thread.run_sync(
            lambda: (_stamps_in_layers(layers), _stamps_in_layers(rootfs.lowers)), limiter=self._limiter
        )
        if not is_unchanged and (stamps is None or stamps != image_stamps):
            return await self._look_up(LOOK_UP(root=Overlay(layers), user=user, groups=groups))
        identity = self._cache.get(_Key(query, image_files=image_stamps))
        if identity is None:
            identity = await self._look_up(LOOK_UP(root=Overlay(rootfs.lowers), user=user, groups=groups))
        if image_stamps is not None:
            self._cache.add(_Key(query, image_files=image_stamps), identity)
        self._cache.add(_Key(query, layers=rootfs.lowers), identity)
        return identity

    async def _look_up(self, call: Call[User]) -> Identity:
        async with self._limiter:
            return _identity(await self._launcher.run(call))


def _identity(user: User) -> Identity:
    return Identity(uid=user.uid, gid=user.gid, additional_gids=user.additional_gids, home=user.home)


def _is_empty(directory: str) -> bool:
    with os.scandir(directory) as entries:
        return next(entries, None) is None


def _are_old_enough(stamps: Stamps | None) -> bool:
    return stamps is not None and all(stamp.changed_ns < time.time_ns() - MIN_FILE_AGE_NS for stamp in stamps)


def _stamps_of_running(pid: int, rootfs: RootFilesystem) -> Stamps | None:
    """Return the stamps of a running container's files; None if they may be other files than those in its layers."""
    try:
        return _stamps_in_layers((rootfs.upper, *rootfs.lowers)) if _sees_own_layers(pid, rootfs) else None
    except OSError:  # The worker finds out why.
        return None


def _sees_own_layers(pid: int, rootfs: RootFilesystem) -> bool:
    """Whether a process still has the root that it was given, with no mount over its passwd and group files.

    Reading the table of mounts asks no file system. A sandbox can forge its entries, and then gets the users that it
    could as well have written to its own files. Source: proc_pid_mountinfo(5).
    """
    with open(f"/proc/{pid}/mountinfo", "rb") as file:
        table = file.read(_MOUNT_TABLE_BYTES_MAX)
    if len(table) == _MOUNT_TABLE_BYTES_MAX:
        return False
    covering = [mount for mount in mountinfo.parse(table) if mount.mount_point in _COVERING_MOUNTS]
    if [mount.mount_point for mount in covering] != ["/"]:
        return False
    (mount,) = covering
    # Only the end of the path, because layers with shifted owners are mounted from another place.
    upper = "/".join(rootfs.upper.split("/")[-2:])
    return mount.root == "/" and f"{upper}," in mount.options if rootfs.lowers else mount.root.endswith(upper)


def _stamps_in_layers(layers: Sequence[str]) -> Stamps | None:
    """Return the stamps in layers, topmost first; None if a link is in the way. No link is followed."""
    stamps: dict[str, Stamp] = {}
    for layer in layers:
        try:
            etc = os.open(f"{layer}/etc", _DIRECTORY | os.O_NOFOLLOW)
        except FileNotFoundError:
            continue
        except NotADirectoryError:
            return None
        with closing_fd(etc):
            for name in _FILES:
                if name in stamps or not os.access(name, os.F_OK, dir_fd=etc, follow_symlinks=False):
                    continue
                status = os.lstat(name, dir_fd=etc)
                if stat.S_ISLNK(status.st_mode):
                    return None
                stamps[name] = Stamp() if is_whiteout(status) else Stamp.of(status)
            if len(stamps) == len(_FILES) or is_opaque(b"/proc/self/fd/%d/." % etc):
                break
    return tuple(stamps.get(name, Stamp()) for name in _FILES)


@contextlib.contextmanager
def _as_driver_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DriverError(_OPERATION, str(error), errno=error.errno or 0) from error
    except DriverError as error:
        # It quotes the image's user. The API keeps line feeds, so one in the name would forge a line of output.
        error.message = printable(error.message)
        error.args = (error.message,)
        raise
