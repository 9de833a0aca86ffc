"""Sources of bind mounts: a missing one is created for `-v`, and refused for `--mount`."""

import errno
import math
import os
from collections.abc import Collection
from functools import partial
from pathlib import Path

from engine.aggregates.values.volume.resolved_path import Content, ResolvedPath
from engine.drivers.interfaces.volume import DockerUse
from engine.drivers.linux import mountinfo
from engine.drivers.linux.host import user_paths
from engine.drivers.linux.volume import docker_containers
from engine.drivers.linux.volume.relabelling import relabel
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.files import closing_fd

_IN_MEMORY = ("devtmpfs", "ramfs", "tmpfs")


class LinuxHostPaths:
    """Implements `HostPaths`, with the messages of moby's volume/mounts/validate.go and linux_parser.go.

    New directories belong to `owner`, the uid and gid of the containers' root if that is remapped.
    """

    def __init__(self, owner: tuple[int, int] | None) -> None:
        self._owner = owner

    async def ensure(self, path: str, *, create: bool) -> None:
        await user_paths.access(path, partial(self._ensure, path, create=create))

    async def resolve(self, path: str) -> ResolvedPath:
        return await user_paths.resolve(path)

    async def content(self, path: str) -> Content:
        return await user_paths.access(path, partial(_content_of, path))

    def mount_points(self) -> list[str]:
        return user_paths.mount_points()

    async def unresponsive(self, paths: Collection[str], timeout_s: float) -> list[str]:
        return await user_paths.unresponsive_mounts(paths, timeout_s)

    async def used_by_docker(self, service: str, folders: Collection[str]) -> DockerUse | None:
        return await docker_containers.find_use(service, folders)

    def _ensure(self, path: str, *, create: bool) -> None:
        problem = _problem_of_source(path)
        if not problem:
            _mount_if_idle(path)
            return
        if not create:
            message = f'invalid mount config for type "bind": {problem}'
            raise DriverError("bind", message, kind=ErrorKind.INVALID, retriable=True)
        try:
            self._make(path)
        except OSError as error:
            raise _mkdir_failed(path, error.errno or 0) from error
        except RecursionError as error:  # _make calls itself for each folder of the path
            raise _mkdir_failed(path, errno.ENAMETOOLONG) from error
        except ValueError as error:  # a zero byte
            raise _mkdir_failed(path, errno.EINVAL) from error

    async def owner(self, path: str) -> tuple[int, int]:
        return await user_paths.access(path, partial(_owner_of, path))

    async def check_propagation(self, path: str, propagation: str) -> None:
        if propagation not in ("shared", "rshared", "slave", "rslave"):
            return
        mount_point, tags = await user_paths.access(path, partial(_mount_of, path))
        is_shared = any(tag.startswith("shared:") for tag in tags)
        is_slave = any(tag.startswith("master:") for tag in tags)
        if not is_shared and not (is_slave and propagation.endswith("slave")):
            needed = "shared or slave" if propagation.endswith("slave") else "shared"
            raise DriverError("bind", f"path {path} is mounted on {mount_point} but it is not a {needed} mount")

    def _make(self, path: str) -> None:
        parent, name = os.path.split(path)
        if not os.path.exists(parent):
            self._make(parent)
        # A container may own the parent. No link that it puts in the way meanwhile may lead the chown elsewhere.
        folder = os.open(parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.mkdir(name, 0o755, dir_fd=folder)
            if self._owner is not None:
                os.chown(name, *self._owner, dir_fd=folder, follow_symlinks=False)
        except FileExistsError:
            if not os.path.isdir(path):
                raise
        finally:
            os.close(folder)

    async def relabel(self, path: str, label: str) -> None:

        await user_paths.run_apart(path, partial(relabel, path, label), math.inf)  # a large tree takes hours


def _problem_of_source(path: str) -> str:
    """Return why a path cannot be bound; "" if it can."""
    try:
        os.stat(path)
    except FileNotFoundError, ValueError:
        return f"bind source path does not exist: {path}"
    except OSError as error:
        return f"stat {path}: {os.strerror(error.errno or 0).lower()}"
    return ""


def _content_of(path: str) -> Content:
    try:
        with os.scandir(path) as entries:
            return Content.DATA if any(entry.name != "lost+found" for entry in entries) else Content.EMPTY
    except NotADirectoryError:
        return Content.DATA
    except FileNotFoundError:
        return Content.MISSING_FROM_MEMORY if user_paths.file_system_type(path) in _IN_MEMORY else Content.MISSING
    except PermissionError:  # A share or a rootless engine may let only the container's user read it.
        return Content.DATA
    except OSError as error:
        raise DriverError("bind", f"open {path}: {os.strerror(error.errno or 0).lower()}", retriable=True) from error


def _mount_if_idle(path: str) -> None:
    """Trigger an automount now. A worker cannot, and the runtime reports its failure like a missing command."""
    try:
        user_paths.trigger_automount(path)
    except OSError as error:
        message = f"the file system at {path} cannot be mounted: {os.strerror(error.errno or 0).lower()}"
        raise DriverError("bind", message, retriable=True) from error


def _owner_of(path: str) -> tuple[int, int]:
    """Return the owner, and refuse links. The runtime follows none either, in case one appears after this check."""
    try:
        real_path = os.path.realpath(path, strict=True)
        status = os.lstat(real_path)
    except OSError as error:
        message = f"idmap: {path}: {os.strerror(error.errno or 0).lower()}"
        raise DriverError("bind", message, kind=ErrorKind.INVALID) from error
    if real_path != "/" + path.lstrip("/"):
        message = f"idmap: {path} contains a symbolic link: if you mean {real_path}, use that path"
        raise DriverError("bind", message, kind=ErrorKind.INVALID)
    return status.st_uid, status.st_gid


def _mount_of(path: str) -> tuple[str, tuple[str, ...]]:
    """Return the mount point that a path is on, and that mount's optional fields. Source: proc_pid_mountinfo(5)."""
    try:
        with closing_fd(os.open(path, os.O_PATH | os.O_CLOEXEC)) as fd:
            mount_id = Path(f"/proc/self/fdinfo/{fd}").read_text().partition("mnt_id:")[2].split()[0]
            mounts = list(mountinfo.read())
    except OSError as error:
        raise DriverError("bind", f"lstat {path}: {os.strerror(error.errno or 0).lower()}") from error
    for mount in mounts:
        if mount.mount_id == int(mount_id):
            return mount.mount_point, mount.tags
    raise DriverError("bind", f"Can't find mount point of {path}")


def _mkdir_failed(path: str, number: int) -> DriverError:
    reason = os.strerror(number).lower()
    return DriverError("bind", f"error while creating mount source path '{path}': mkdir {path}: {reason}", errno=number)
