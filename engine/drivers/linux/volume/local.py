"""Implements `Volumes`: the local driver, `<data-root>/volumes/<name>/_data`.

Owns the directories and, for volumes with options, mounts on them in the engine's own mount namespace. A mount is made
at first use, found again after a restart, and removed after its last user has stopped, which the log determines.
Options are passed with each call. Source: moby daemon/volume/local/{local,local_unix}.go.
"""

import contextlib
import errno
import os
import socket
import stat
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import trio

from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.ids import RESTRICTED_NAME, VolumeName
from engine.drivers.interfaces.volume import Fill
from engine.drivers.linux import libc
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.sandbox.trees import Bind, Mounted, Overlay, encode_id_map
from engine.drivers.linux.storage import quota
from engine.drivers.linux.storage.disks import check_no_mounts
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.measuring import tree_sizes
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.workers import DISCARD_FILL, FILL_VOLUMES, Workers
from engine.drivers.linux.volume.options import (
    BIND_CHANGES,
    NO_QUOTAS,
    PROPAGATION,
    MountRequest,
    is_mounted_at_use,
    mount_request,
    size_of,
    validate,
)
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd, has_entry, sync_path
from engine.lib.printable import without_password

MOUNT_TIMEOUT_S = 200.0
"""Longer than an NFS mount takes to fail by itself."""
_ROOT_MODE = 0o701
_DATA_MODE = 0o755
_FILLING = "filling"
_STAGING = ".ishmael-fill"
"""How the names of staging directories begin."""
_UNMOUNTED = "unmounted"
"""A marker next to the data of a volume with a device. While it exists, a mount there is not the engine's.

It has this sense because versions up to 0.4 wrote no marker, and their mounts outlive an upgrade.
"""
_BATCH_MAX = 200
"""The volumes that one worker fills."""
_SYNCS_MAX = 8
_LIST_TIMEOUT_S = 2.0


class LocalVolumes:
    """Implements `Volumes` with local directories."""

    def __init__(self, layout: DataRootLayout, workers: Workers, id_map: IdMap | None = None) -> None:
        self._layout = layout
        self._id_map = id_map
        self._workers = workers
        self._root = layout.volumes
        self._locks: dict[VolumeName, trio.Lock] = {}
        self._syncing = trio.CapacityLimiter(_SYNCS_MAX)

    async def create(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> str:
        validate(options)
        if unless():
            return self._data(name)
        with as_driver_error("create volume"):
            owner = (0, 0) if self._id_map is None else self._id_map.root
            await on_disk(make_directories, self._layout.data_root, self._folder(name), owner, size_of(options))
            if mount_request(options) is not None and not self._lock(name).locked():
                async with self._lock(name):
                    await on_disk(_mark_if_unmounted, self._data(name))
        return self._data(name)

    async def sync(self, name: VolumeName) -> None:
        with as_driver_error("create volume"):
            for directory in (self._folder(name), self._root):
                await trio.to_thread.run_sync(sync_path, directory, limiter=self._syncing)

    async def missing(self, names: Sequence[VolumeName]) -> Sequence[VolumeName]:
        def find() -> Sequence[VolumeName]:
            return [name for name in names if not has_entry(self._data(name))]

        if not names:
            return ()
        subject = self._data(names[0]) if len(names) == 1 else self._root
        with as_driver_error("examine"):
            return await user_paths.run_apart(subject, find, user_paths.TIMEOUT_S)

    async def remove(self, name: VolumeName) -> None:
        with as_driver_error("remove volume"):
            await on_disk(self._discard, name)
        self._locks.pop(name, None)

    def _discard(self, name: VolumeName) -> None:
        check_no_mounts(self._folder(name))
        self._layout.discard(self._folder(name))

    async def mount(self, name: VolumeName, options: Mapping[str, str]) -> str:
        data = await self.create(name, options)
        request = mount_request(options)
        if request is not None:
            async with self._lock(name):
                await user_paths.run_apart(data, partial(_mount_device, request, data), MOUNT_TIMEOUT_S)
            if await user_paths.is_disconnected(data):
                message = (
                    f"the file system of volume {name} is disconnected: mount it again on the host, and stop the "
                    "containers that still use the volume"
                )
                raise DriverError("mount volume", message, errno=errno.ENOTCONN)
        return data

    async def unmount(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> None:
        data = self._data(name)
        if mount_request(options) is None:
            return
        async with self._lock(name):
            if unless():
                return
            with as_driver_error("unmount volume"):
                await user_paths.run_apart(data, partial(_unmount_device, data), MOUNT_TIMEOUT_S)

    def has_mounted(self, name: VolumeName, options: Mapping[str, str]) -> bool:
        """Whether a mount on the volume's data, if there is one, is the engine's. Blocking. Raises OSError."""
        return mount_request(options) is not None and _may_be_own_mount(self._data(name))

    async def usages(self, names: Sequence[VolumeName], *, allocated: bool = False) -> Mapping[VolumeName, int]:
        """As in moby, what is mounted on a volume is not measured: it is not on this disk, and may not answer."""
        root = os.path.realpath(self._root)
        mounted = set(user_paths.mount_points())
        trees = {name: self._data(name) for name in names if f"{root}/{name}/_data" not in mounted}
        return await tree_sizes(self._workers, trees, allocated=allocated)

    async def list(self) -> tuple[VolumeName, ...]:
        try:
            names = sorted(os.listdir(self._root))
        except FileNotFoundError:
            return ()
        candidates = (VolumeName(name) for name in names if RESTRICTED_NAME.fullmatch(name))
        return tuple([name for name in candidates if await self._may_have_data(name)])

    async def _may_have_data(self, name: VolumeName) -> bool:
        with contextlib.suppress(OSError), closing_fd(self._open_unless_moved(name)):
            return True
        folder = self._folder(name)
        try:
            return await user_paths.run_apart(folder, partial(_has_data, folder), _LIST_TIMEOUT_S)
        except DriverError:
            return True  # Its disk does not answer, which is no sign of a loss.

    def _open_unless_moved(self, name: VolumeName) -> int:
        """Open a volume's data on the event loop. Raises OSError at a mount or a link, which may be a silent share."""
        same_disk = libc.RESOLVE_NO_XDEV | libc.RESOLVE_NO_SYMLINKS
        with closing_fd(os.open(self._root, os.O_PATH | os.O_CLOEXEC)) as root:
            return libc.openat2(root, f"{name}/_data".encode(), os.O_RDONLY | os.O_DIRECTORY, resolve=same_disk)

    def may_fill(
        self, name: VolumeName, options: Mapping[str, str], lowers: tuple[str, ...], path: str, *, subpath: str = ""
    ) -> bool:
        if not _may_have(lowers, path):
            return False
        if subpath or is_mounted_at_use(options):
            return True
        try:
            with closing_fd(self._open_unless_moved(name)) as data, os.scandir(data) as children:
                return next(children, None) is None or has_entry(f"{self._folder(name)}/{_FILLING}")
        except OSError:
            return True

    async def fill(self, fills: Sequence[Fill], lowers: tuple[str, ...]) -> None:
        """Fill empty volumes from an image.

        A marker next to the data has the path of the staging directory. After a crash, the next fill therefore adds
        what is missing, instead of taking the directory for a used volume.
        """
        waiting: Sequence[Fill] = fills
        while waiting:
            batch, waiting = self._next_batch(waiting)
            async with contextlib.AsyncExitStack() as locks:
                for name in sorted(fill.name for fill in batch):  # Sorted, because two containers may share volumes.
                    await locks.enter_async_context(self._lock(name))
                await self._fill(batch, lowers)

    def _next_batch(self, fills: Sequence[Fill]) -> tuple[Sequence[Fill], Sequence[Fill]]:
        """Return what one worker fills next, and the rest. A volume has one marker, so it occurs once in a batch."""
        batch: dict[VolumeName, Fill] = {}
        rest = []
        for fill in fills:
            if fill.name in batch or len(batch) == _BATCH_MAX:
                rest.append(fill)
            else:
                batch[fill.name] = fill
        return tuple(batch.values()), tuple(rest)

    async def _fill(self, fills: Sequence[Fill], lowers: tuple[str, ...]) -> None:
        marked = []
        with as_driver_error("fill volume"):
            for fill in fills:
                mark = f"{self._folder(fill.name)}/{_FILLING}"
                if has_entry(mark):
                    subpath, staging = _read_marker(mark)
                    if subpath == (fill.subpath or "."):
                        marked.append((mark, staging, fill))
                        continue
                    await self._undo(fill.name, mark)
                data = self._data(fill.name)
                if not await user_paths.access(data, partial(_is_empty, data, fill.subpath)):
                    continue
                staging = f"{_STAGING}-{os.urandom(8).hex()}"
                # Created with its content in one step, because an incomplete marker could name a larger directory
                await on_disk(os.symlink, f"{fill.subpath or '.'}/{staging}", mark)
                marked.append((mark, staging, fill))
        if not marked:
            return
        try:
            targets: list[tuple[Mounted, str, str]] = [
                (self._tree(fill.name, fill.subpath), staging, fill.path) for _, staging, fill in marked
            ]
            call = FILL_VOLUMES(image=Overlay(lowers), fills=targets, id_map=encode_id_map(self._id_map))
            async with user_paths.while_answering([self._data(fill.name) for _, _, fill in marked]):
                await self._workers.run(call)
            for mark, _, _ in marked:
                await on_disk(os.unlink, mark)
        except DriverError:
            for mark, _, fill in marked:
                with as_driver_error("fill volume"):
                    await self._undo(fill.name, mark)
            raise

    async def _undo(self, name: VolumeName, mark: str) -> None:
        """Delete the staging directory of an unfinished fill, and its marker."""
        subpath, staging = _read_marker(mark)
        async with user_paths.while_answering([self._data(name)]):
            await self._workers.run(DISCARD_FILL(volume=self._tree(name, subpath), staging=staging))
        await on_disk(os.unlink, mark)

    def _tree(self, name: VolumeName, subpath: str) -> Bind:
        """Other containers may change the volume meanwhile, so no link is followed."""
        return Bind(self._data(name), writable=True, subpath=subpath, optional=True, follow_links=False)

    def _folder(self, name: VolumeName) -> str:
        if not RESTRICTED_NAME.fullmatch(name):
            message = (
                f'create {name}: "{name}" includes invalid characters for a local volume name, only '
                '"[a-zA-Z0-9][a-zA-Z0-9_.-]" are allowed. If you intended to pass a host directory, use absolute path'
            )
            raise DriverError("create volume", message, kind=ErrorKind.INVALID)
        return f"{self._root}/{name}"

    def _data(self, name: VolumeName) -> str:
        return f"{self._folder(name)}/_data"

    def _lock(self, name: VolumeName) -> trio.Lock:
        return self._locks.setdefault(name, trio.Lock())


def is_mount_point(path: str) -> bool:
    """Whether something is mounted exactly here, including binds of the same file system. Does not touch it."""
    parent, name = os.path.split(path)
    return os.path.join(os.path.realpath(parent), name) in user_paths.mount_points()


def _has_data(folder: str) -> bool:
    """Whether a volume's folder has its data directory. Does not touch what may be mounted there."""
    try:
        with os.scandir(folder) as entries:
            return any(entry.name == "_data" and entry.is_dir() for entry in entries)
    except OSError:
        return False


def _may_have(lowers: Sequence[str], path: str) -> bool:
    """Whether an image may have something at a path.

    False if a component is in none of its layers. True if a symlink is on the way, because it may lead anywhere.
    """
    prefix = ""
    for part in path.strip("/").split("/"):
        prefix += f"/{part}"
        modes = [mode for lower in lowers if (mode := _mode(lower + prefix))]
        if not modes:
            return False
        if any(stat.S_ISLNK(mode) for mode in modes):
            return True
    return True


def _mode(path: str) -> int:
    try:
        return os.lstat(path).st_mode
    except OSError:
        return 0


def _read_marker(mark: str) -> tuple[str, str]:
    """Return the subpath that is being filled, and the name of the staging directory in it."""
    path = os.readlink(mark)
    subpath, _, staging = path.rpartition("/")
    if subpath and staging.startswith(f"{_STAGING}-"):
        return subpath, staging
    return path, _STAGING  # Versions up to 0.4 recorded only the subpath, and had one name for all fills.


def _is_empty(data: str, subpath: str) -> bool:
    """Whether a directory of a volume exists and has no entries, apart from the unfinished fills of other hosts."""
    root = os.open(data, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        directory = libc.openat2(
            root, os.fsencode(subpath) or b".", os.O_RDONLY | os.O_DIRECTORY, resolve=libc.RESOLVE_BENEATH
        )
    except OSError:
        return False
    finally:
        os.close(root)
    with closing_fd(directory), os.scandir(directory) as children:
        return all(child.name.startswith(_STAGING) for child in children)


def make_directories(data_root: str, folder: str, owner: tuple[int, int], size_bytes: int) -> None:
    """Create a volume's folder, limited to `size_bytes` unless that is 0, and its data directory for `owner`."""
    os.makedirs(os.path.dirname(folder), _ROOT_MODE, exist_ok=True)
    if size_bytes and not _has_data(folder):
        if not quota.supported(data_root, os.path.dirname(folder)):
            raise DriverError("create volume", NO_QUOTAS, kind=ErrorKind.INVALID)
        with contextlib.suppress(FileExistsError):
            os.mkdir(folder, _ROOT_MODE)
        quota.limit(folder, data_root, size_bytes)
    for path, mode, (uid, gid) in ((folder, _ROOT_MODE, (0, 0)), (f"{folder}/_data", _DATA_MODE, owner)):
        with contextlib.suppress(FileExistsError):
            os.mkdir(path, mode)
            os.chmod(path, mode)  # the umask may have removed bits
            os.chown(path, uid, gid)


def mount_on_top(request: MountRequest, target: str) -> None:
    """Mount, and cover what may be mounted on the target. Blocking. Raises DriverError."""
    is_mounted = False
    try:
        request = with_addresses(request)
        # Propagation needs a separate call, and a bind takes other flags only with a remount.
        libc.mount(request.device, target, request.kind, request.flags & ~PROPAGATION, request.data)
        is_mounted = True
        if request.flags & libc.MS_BIND and request.flags & BIND_CHANGES:
            _remount_bind(target, request.flags & ~PROPAGATION)
        if request.flags & PROPAGATION:
            libc.mount("", target, "", request.flags & (PROPAGATION | libc.MS_REC))
        elif request.flags & libc.MS_BIND:
            # A share that the host mounts on the source later appears here too. If the bind were a peer of its source,
            # unmounting the volume would also take that share from the host.
            libc.mount("", target, "", libc.MS_SLAVE | libc.MS_REC)
    except OSError as error:
        if is_mounted:
            with contextlib.suppress(OSError):
                libc.umount(target)
        reason = (error.strerror or str(error)).lower()
        device = without_password(request.device)  # the message enters the log
        message = f"failed to mount local volume: mount {device}:{target}, flags: {request.flags:#x}: {reason}"
        raise DriverError("mount volume", message, errno=error.errno or 0) from error


def _remount_bind(target: str, flags: int) -> None:
    try:
        libc.mount("", target, "", flags | libc.MS_REMOUNT)
    except PermissionError:  # A user namespace may not clear these flags. They have the same numbers for mount(2).
        locked = os.statvfs(target).f_flag & (os.ST_NOSUID | os.ST_NODEV | os.ST_NOEXEC)
        libc.mount("", target, "", flags | locked | libc.MS_REMOUNT)


def with_addresses(request: MountRequest) -> MountRequest:
    """Resolve `addr=<name>`, as mount.nfs does, because the kernel's nfs and cifs accept only addresses."""
    if request.kind not in ("nfs", "nfs4", "cifs"):
        return request
    options = request.data.split(",") if request.data else []
    address = next((option[5:] for option in options if option.startswith("addr=")), "")
    if not address and request.kind == "cifs":
        address = request.device.replace("\\", "/").strip("/").partition("/")[0]
        options.append(f"addr={address}")
    if not address:
        return request
    try:
        answers = socket.getaddrinfo(address.encode(), None, type=socket.SOCK_STREAM)
    except socket.gaierror as error:
        message = f"error resolving passed in network volume address: lookup {address}: no such host"
        raise DriverError("mount volume", message, kind=ErrorKind.INVALID, retriable=True) from error
    # As in moby (Go's ResolveIPAddr), IPv4 comes first. Many exports admit only those clients.
    ipv4_answers = [answer for answer in answers if answer[0] == socket.AF_INET]
    resolved = (ipv4_answers or answers)[0][4][0]
    options = [f"addr={resolved}" if option == f"addr={address}" else option for option in options]
    return msgspec.structs.replace(request, data=",".join(options))


def _may_be_own_mount(data: str) -> bool:
    """Whether the engine has begun to mount a volume's device, and has not unmounted it since. Raises OSError."""
    try:
        return _UNMOUNTED not in os.listdir(os.path.dirname(data))
    except FileNotFoundError:
        return False


def _mark_if_unmounted(data: str) -> None:
    if _may_be_own_mount(data) and not is_mount_point(data):
        with contextlib.suppress(OSError):  # A full disk must not keep a volume from being released or removed.
            Path(data).with_name(_UNMOUNTED).touch()


def _mount_device(request: MountRequest, data: str) -> None:
    if is_mount_point(data):
        return
    with as_driver_error("mount volume"):
        Path(data).with_name(_UNMOUNTED).unlink(missing_ok=True)
    mount_on_top(request, data)
    with as_driver_error("mount volume"):  # If the caller has given up waiting, `create` may have written it again.
        Path(data).with_name(_UNMOUNTED).unlink(missing_ok=True)


def _unmount_device(data: str) -> None:
    if _may_be_own_mount(data):
        unmount_all(data)
        _mark_if_unmounted(data)


def unmount_all(target: str) -> None:
    """Detach the mounts on a path. Blocking. Raises OSError."""
    while is_mount_point(target):
        user_paths.detach_tree(target)
