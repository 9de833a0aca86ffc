"""Reads the host's device nodes from /dev."""

import os
import shutil
import stat
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import msgspec
import trio

from engine.drivers.linux.host import listing, user_paths
from engine.formats.oci.cdi import Specification
from engine.formats.oci.resources import DeviceNode
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import json_matching

SKIPPED = frozenset({"pts", "shm", "fd", "mqueue", ".lxc", ".lxd-mounts", ".udev", "hugepages"})
"""Entries of /dev that are not devices of the host. Source: opencontainers/runc libcontainer/devices."""
SKIPPED_NODES = frozenset({"console", "ptmx"})
"""A container has its own terminals."""
SPECIFICATION_BYTES_MAX = 4 << 20


class LinuxHostDevices:
    """Implements `HostDevices`."""

    async def find(self, path_on_host: str, path_in_container: str, access: str) -> tuple[DeviceNode, ...]:
        return await user_paths.access(path_on_host, partial(self._find, path_on_host, path_in_container, access))

    def _find(self, path_on_host: str, path_in_container: str, access: str) -> tuple[DeviceNode, ...]:
        inside = path_in_container or path_on_host
        try:
            status = os.stat(path_on_host)
        except OSError as error:
            raise DriverError(
                "device",
                f'error gathering device information while adding custom device "{path_on_host}": '
                "no such file or directory",
                kind=ErrorKind.INVALID,
                errno=error.errno or 0,
                retriable=True,
            ) from error
        if stat.S_ISDIR(status.st_mode):
            nodes = _walk(path_on_host)
            if not nodes:
                raise _not_a_device(path_on_host)
            return tuple(_node(node, path, inside + path[len(path_on_host) :], access) for path, node in nodes)
        if not _is_device(status.st_mode):
            raise _not_a_device(path_on_host)
        return (_node(status, path_on_host, inside, access),)

    async def numbers(self, path: str) -> tuple[int, int]:
        """Return (major, minor) of the device of a block I/O limit. The message of a DriverError is moby's."""
        try:
            status = await user_paths.access(path, partial(os.stat, path))
        except OSError as error:
            message = f"stat {path}: {(error.strerror or '').lower()}"
            raise DriverError("device", message, errno=error.errno or 0) from error
        return os.major(status.st_rdev), os.minor(status.st_rdev)

    async def specifications(self, folders: Sequence[str]) -> tuple[list[Specification], list[str]]:
        existing = list(filter(os.path.isdir, folders))
        return await trio.to_thread.run_sync(_specifications, existing) if existing else ([], [])

    async def programs(self, names: Sequence[str]) -> dict[str, str]:
        return await trio.to_thread.run_sync(lambda: {name: path for name in names if (path := shutil.which(name))})

    async def all(self) -> tuple[DeviceNode, ...]:
        return tuple(_node(node, path, path, "rwm") for path, node in _walk("/dev"))


def _walk(folder: str) -> list[tuple[str, os.stat_result]]:
    nodes: list[tuple[str, os.stat_result]] = []
    for path, node in listing.read_each(folder, lambda path: (path, os.lstat(path))):
        name = os.path.basename(path)
        if stat.S_ISDIR(node.st_mode) and name not in SKIPPED:
            nodes += _walk(path)
        elif _is_device(node.st_mode) and not (folder == "/dev" and name in SKIPPED_NODES):
            nodes.append((path, node))
    return nodes


def _is_device(mode: int) -> bool:
    return stat.S_ISCHR(mode) or stat.S_ISBLK(mode)


def _node(node: os.stat_result, source: str, path: str, access: str) -> DeviceNode:
    return DeviceNode(
        source=source,
        path=path,
        kind="b" if stat.S_ISBLK(node.st_mode) else "c",
        major=os.major(node.st_rdev),
        minor=os.minor(node.st_rdev),
        mode=stat.S_IMODE(node.st_mode),
        uid=node.st_uid,
        gid=node.st_gid,
        access=access or "rwm",
    )


def _not_a_device(path: str) -> DriverError:
    return DriverError(
        "device",
        f'error gathering device information while adding custom device "{path}": not a device node',
        kind=ErrorKind.INVALID,
        retriable=True,
    )


def _specifications(folders: Sequence[str]) -> tuple[list[Specification], list[str]]:
    specifications = []
    problems = []
    for path in (path for folder in folders for path in sorted(Path(folder).glob("*"))):
        try:
            if path.suffix in (".json", ".yaml") and path.is_file():
                with path.open("rb") as file:
                    text = file.read(SPECIFICATION_BYTES_MAX)
                document = json_matching.parse(text) if path.suffix == ".json" else msgspec.yaml.decode(text)
                specifications.append(json_matching.convert(document, Specification))
        except (OSError, ValueError, RecursionError, msgspec.MsgspecError) as error:
            problems.append(f"the CDI specification {path} is not used: {error}")
    return specifications, problems
