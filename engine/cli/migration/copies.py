"""The plan of a migration's copies: where each tree really is, where it goes, and whether it fits."""

import contextlib
import itertools
import os
import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

import httpx

from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.data_root import DataFolder
from engine.cli.migration import trees
from engine.cli.migration.client import get, say
from engine.cli.migration.docker_root import DockerRoot
from engine.cli.migration.places import Mounts, Places
from engine.cli.migration.records import DockerObject
from engine.cli.migration.source import DockerObjects
from engine.cli.migration.trees import real_path
from engine.config.daemon import ConfigError
from engine.config.disk import limit_bytes
from engine.drivers.linux.storage.disks import file_system_of
from engine.lib import shell
from engine.lib.files import exists, is_directory
from engine.lib.gocompat.units import human_size

_DISK_USAGE_API = "1.44"
"""Later versions of the API have other fields in `/system/df`."""
_STOP_ISHMAEL = "`systemctl stop ishmael.socket ishmael && ishmaeld teardown`"
"""A request to the socket would start the engine again, and containers would go on writing to the old disk."""
SPARE_BYTES = 64 << 20
"""What must stay free on a disk, so that the engine can write its log and start containers."""


class Copy(NamedTuple):
    """A tree and its target. Both paths may lead through links, and the target need not exist yet.

    Attributes:
        subject: What the tree has, for people.
        inodes: The number of files and folders; 0 if they were not counted.
    """

    subject: str
    source: Path
    target: Path
    size_bytes: int
    inodes: int = 0

    @property
    def leaves_disk(self) -> bool:
        return _disk(self.source) != _disk(self.target)


async def of_images(root: DockerRoot, docker: httpx.AsyncClient, data_root: Path) -> list[Copy]:
    """Return the copies of the image store: Ishmael keeps each layer unpacked, and as a blob."""
    version = min((await get(docker, "/version"))["ApiVersion"], _DISK_USAGE_API)
    size_bytes = (await get(docker, f"/v{version}/system/df?type=image")).get("LayersSize", 0)
    is_classic = (await get(docker, "/info"))["Driver"] == "overlay2"
    store = root.path / "overlay2" if is_classic else root.containerd_path
    return [Copy("images", store, data_root / name, size_bytes) for name in (DataFolder.LAYERS, DataFolder.CONTENT)]


async def of_object(source: DockerObjects, docker_object: DockerObject, data_root: Path) -> list[Copy]:
    """Open and measure the trees of a volume or a container. Raises one of FAILURES."""
    if not docker_object.is_plain_volume and docker_object.kind is not ObjectKind.CONTAINER:
        return []
    tree = source.files_of(docker_object)
    if not is_directory(tree):
        raise ValueError(f"{real_path(tree)} is missing, or is not a folder")
    size_bytes, inodes = await trees.measure(source.launcher, tree)
    if docker_object.is_plain_volume:
        target = data_root / DataFolder.VOLUMES / docker_object.name
        inner = [Copy(f"a mount, counted in {docker_object.ref}", path, target, 0) for path in trees.mounts_below(tree)]
        return [Copy(str(docker_object.ref), tree, target, size_bytes, inodes), *inner]
    log_bytes = 0
    for log in source.root.logs(docker_object.id):
        with contextlib.suppress(FileNotFoundError):  # It was rotated meanwhile.
            log_bytes += log.lstat().st_size
    logs = source.root.path / "containers" / docker_object.id
    remains = source.remains_of_image(docker_object)
    image_bytes = sum([(await trees.measure(source.launcher, layer))[0] for layer in remains])
    image_folders = (DataFolder.LAYERS, DataFolder.CONTENT) if remains else ()
    return [
        *(Copy(f"image of {docker_object.name}", remains[0], data_root / name, image_bytes) for name in image_folders),
        Copy(f"files of {docker_object.name}", tree, data_root / DataFolder.ROOTFS, size_bytes, inodes),
        Copy(f"logs of {docker_object.name}", logs, data_root / DataFolder.CONTAINERS, log_bytes),
    ]


def table(copies: Sequence[Copy]) -> list[str]:
    """Return the lines of a table with the real paths and their devices."""
    rows = [("DATA", "SIZE", "DEVICE", "SOURCE", "DEVICE", "TARGET")]
    rows += [(copy.subject, human_size(copy.size_bytes), *_cells(copy.source), *_cells(copy.target)) for copy in copies]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]


def _cells(path: Path) -> tuple[str, str]:
    device = _existing(path).stat().st_dev
    return f"{os.major(device)}:{os.minor(device)}", str(real_path(path))


def check_room(copies: Iterable[Copy]) -> None:
    """Raise ConfigError if the copies do not fit on their disks, or a target cannot be written."""
    by_disk: dict[str, list[Copy]] = {}
    for copy in copies:
        if not os.access(_existing(copy.target), os.W_OK):
            raise ConfigError(f"{real_path(copy.target)} is read-only")
        by_disk.setdefault(_disk(copy.target), []).append(copy)
    for group in by_disk.values():
        folder = _existing(group[0].target)
        size_bytes = sum(member.size_bytes for member in group)
        free_bytes = shutil.disk_usage(folder).free
        if size_bytes and size_bytes + SPARE_BYTES > free_bytes:
            raise ConfigError(
                f"the copy needs {human_size(size_bytes)} and {human_size(SPARE_BYTES)} to spare, and the disk at "
                f"{Mounts().mount_point_of(folder)} has {human_size(free_bytes)} free. "
                "Enlarge that disk, or make room on it"
            )
        inodes = sum(member.inodes for member in group)
        limits = os.statvfs(folder)
        if limits.f_files and inodes > limits.f_favail:  # Some file systems have no limit.
            raise ConfigError(
                f"the copy needs {inodes} inodes, and the disk at {Mounts().mount_point_of(folder)} has "
                f"{limits.f_favail} free. Enlarge that disk, or make room on it"
            )


def is_short_afterwards(copies: Iterable[Copy], folder: Path, keep_free: str) -> bool:
    """Return whether a folder's disk would have less free space than the setting `keep-free` asks for."""
    disk = _disk(folder)
    usage = shutil.disk_usage(_existing(folder))
    size_bytes = sum(copy.size_bytes for copy in copies if _disk(copy.target) == disk)
    return bool(keep_free) and usage.free - size_bytes < limit_bytes(keep_free, usage.total)


def check_same_disks(copies: Sequence[Copy], source: DockerObjects, data_root: Path) -> None:
    """Raise ConfigError if data would leave its disk, which may be the large or the encrypted one."""
    leaving = [copy for copy in copies if copy.leaves_disk]
    if not leaving:
        return
    dockers = Places(source.folders)
    root = source.root.path
    volumes = source.root.path / "volumes"
    # Only the outermost folder that is on the wrong disk gets advice, because it takes the others with it.
    outer = [Copy("", root, data_root, 0), Copy("", volumes, data_root / DataFolder.VOLUMES, 0)]
    disks = {_disk(copy.source) for copy in leaving}
    misplaced = [copy for copy in outer if copy.leaves_disk and _disk(copy.source) in disks][:1] or leaving
    advice = dict.fromkeys(_advice(copy, dockers, data_root) for copy in misplaced)
    say(*advice)
    subjects = ", ".join(dict.fromkeys(copy.subject for copy in leaving))
    raise ConfigError(
        f"data would be copied to another disk: {subjects}. Keep it on its disk as described above, or accept that "
        "with --allow-other-disk"
    )


def _advice(copy: Copy, dockers: Places, data_root: Path) -> str:
    disk = Mounts().mount_point_of(copy.source)
    if disk in dockers:
        return (
            f'The disk at {disk} has no place outside Docker\'s data for a `data-root` or a link: see "Other disks" in '
            "getting-started/move-from-docker.md"
        )
    parent = Path("/var/lib") if disk == Mounts().mount_point_of(Path("/var/lib")) else disk
    if copy.target == data_root:
        return (
            f"To stay on the disk at {disk}, run {_STOP_ISHMAEL}, set "
            f'"data-root": "{parent / "ishmael"}" in Ishmael\'s daemon.json, and run `systemctl start ishmael`. What '
            f"Ishmael has now stays in {data_root}."
        )
    name = "-".join(("ishmael", *copy.target.relative_to(data_root).parts))
    candidates = (parent / f"{name}-{number}" for number in itertools.count(1))
    folder = next(path for path in candidates if not exists(path))
    return shell.message(
        t"To stay on the disk at {disk}, create a folder that only root can enter: `mkdir -m 700 {folder}`. Then run "
        t"{_STOP_ISHMAEL}, and make {copy.target} a link to a new folder there, such as {folder / copy.target.name}. "
        t"Move any files that it has now into that folder, and run `systemctl start ishmael`."
    )


def _existing(path: Path) -> Path:
    """Return the real path, or the folder in which it would be created."""
    path = real_path(path)
    return next(filter(exists, (path, *path.parents)))


def _disk(path: Path) -> str:
    return file_system_of(str(_existing(path)), "/")
