"""Finds the containers that a Docker on the same host runs, from its files.

dockerd is not asked: a request would start one that is stopped, and one that hangs would hold up every start. Source:
moby daemon/container/container.go, and `bundleDir` in libcontainerd/remote/client.go.
"""

import argparse
import contextlib
import logging
import os
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path

import msgspec

from engine.aggregates.values.container.compose import SERVICE_LABEL
from engine.aggregates.values.volume.folders import Folder
from engine.drivers.interfaces.volume import DockerUse
from engine.drivers.linux.host import listing, user_paths
from engine.drivers.linux.volume.folders import is_system_path
from engine.lib.errors import DriverError
from engine.lib.files import exists, is_directory
from engine.lib.gocompat import regexp

logger = logging.getLogger("ishmael.lifecycle")
_BUNDLES = "/run/docker/containerd"
"""It has a folder for each running container, also while `live-restore` keeps those running without dockerd."""
_PIDFILE = Path("/run/docker.pid")
_CONFIG_FILE = "/etc/docker/daemon.json"
_DATA_ROOT = "/var/lib/docker"
_CONTAINER_ID = regexp.compile("[0-9a-f]{64}")
_UNREADABLE = (OSError, ValueError, argparse.ArgumentError, DriverError)


class _Settings(msgspec.Struct, rename="kebab"):
    data_root: str = ""


class _State(msgspec.Struct, rename="pascal"):
    pid: int = 0


class _Config(msgspec.Struct, rename="pascal"):
    labels: dict[str, str] | None = None


class _MountPoint(msgspec.Struct, rename="pascal"):
    is_writable: bool = msgspec.field(name="RW")
    source: str = ""
    name: str = ""


class _Container(msgspec.Struct, rename="pascal"):
    """A part of config.v2.json."""

    name: str
    state: _State
    config: _Config
    mount_points: dict[str, _MountPoint] | None = None


class _VolumeOptions(msgspec.Struct, rename="pascal"):
    """A part of a local volume's opts.json."""

    mount_device: str = ""


async def find_use(service: str, folders: Collection[str]) -> DockerUse | None:
    """See `HostPaths.used_by_docker`."""
    try:
        if not exists(_BUNDLES):
            return None
        data_root = await user_paths.access(_CONFIG_FILE, _data_root)
        writers = await user_paths.access(data_root, lambda: list(_writable_paths(Path(data_root), service)))
        if not writers:
            return None
        own = {await user_paths.access(path, partial(_identity, path)): path for path in folders}
        for container, path in writers:
            identity = await user_paths.access(path, partial(_identity, path))
            if identity is not None and identity in own:
                return DockerUse(container, own[identity])
    except _UNREADABLE as error:
        logger.warning("cannot check whether Docker runs the service %s on the same folders: %s", service, error)
    return None


def _data_root() -> str:
    """Return the data root that dockerd's flags or its configuration file name."""
    words: list[str] = []
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # dockerd is stopped.
        words = os.fsdecode(Path(f"/proc/{int(_PIDFILE.read_text())}/cmdline").read_bytes()).split("\0")
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, exit_on_error=False)
    parser.add_argument("--data-root")
    parser.add_argument("--config-file", default=_CONFIG_FILE)
    flags, _ = parser.parse_known_args(words[1:])
    settings = _Settings()
    with contextlib.suppress(FileNotFoundError):
        settings = msgspec.json.decode(Path(flags.config_file).read_bytes().strip() or b"{}", type=_Settings)
    return flags.data_root or settings.data_root or _DATA_ROOT


def _writable_paths(data_root: Path, service: str) -> Iterator[tuple[str, str]]:
    """Yield the name of each living container of a service, with each path of the host to which it can write."""
    for container_id in filter(_CONTAINER_ID.fullmatch, map(os.path.basename, listing.paths(_BUNDLES))):
        try:
            record = (data_root / "containers" / container_id / "config.v2.json").read_bytes()
            container = msgspec.json.decode(record, type=_Container)
        except (OSError, ValueError) as error:  # The others are still checked.
            logger.warning("cannot check which folders Docker's container %s uses: %s", container_id[:12], error)
            continue
        if (container.config.labels or {}).get(SERVICE_LABEL) != service or not _lives(container_id, container):
            continue
        for point in (container.mount_points or {}).values():
            path = _device(data_root, point.name) if point.name else point.source
            if point.is_writable and path.startswith("/"):
                yield container.name.removeprefix("/"), path


def _lives(container_id: str, container: _Container) -> bool:
    """Whether the recorded process exists and is the container's. dockerd does not record an exit while it is down."""
    try:
        return container_id.encode() in Path(f"/proc/{container.state.pid}/cgroup").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return False


def _device(data_root: Path, volume: str) -> str:
    """Return the option `device` of a local volume, which for a bind is a folder; "" if it has none."""
    try:
        text = (data_root / "volumes" / volume / "opts.json").read_bytes()
    except FileNotFoundError:
        return ""
    options: _VolumeOptions | None = msgspec.json.decode(text, type=_VolumeOptions | None)
    return options.mount_device if options else ""


def _identity(path: str) -> tuple[int, int] | None:
    """Return the device and inode of a folder; None for a system directory, and for anything but a folder."""
    if not is_directory(path) or is_system_path(Folder(os.path.realpath(path))):
        return None
    status = os.stat(path)
    return status.st_dev, status.st_ino
