"""Worker tasks that read a data root of dockerd, which images and containers have shaped.

The worker sees the directories of that root at their own paths, read-only.
"""

import contextlib
import hashlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import TypedDict

from engine.cli.migration.docker_root import UNREADABLE, DockerRoot, Document
from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tasks.fields import DirectoryFields

_BLOCK_BYTES = 512
"""The unit of `st_blocks`."""


class RootFields(TypedDict):
    """The arguments of `DockerRoot`."""

    root: str
    containerd: str
    driver: str


class ImageFields(RootFields):
    """An image, the tags to give it in the archive, and whether to leave out its files."""

    image_id: str
    tags: list[str]
    is_empty: bool


def describe_root(fields: RootFields) -> Document:
    """Return images, parents, volumes, networks and containers. Each container also has `UpperDir`, or `Error`."""
    with _opened(fields) as root:
        containers = root.containers()
        images = root.images()
        for container in containers:
            try:
                container["UpperDir"] = str(root.upper_dir(container))
                if container["Image"] not in images or root.lacks_layers(container):
                    container.update(root.remains_of_image(container))
            except UNREADABLE as error:
                container.setdefault("Error", f"its files are missing: {error}")
        return {
            "images": images,
            "contested_tags": root.contested_tags(),
            "parents": root.parents(),
            "requested_digests": sorted(root.requested_digests()),
            "volumes": root.volumes(),
            "networks": root.networks(),
            "bridges": root.bridges(),
            "containers": containers,
        }


def archive_image(fields: ImageFields) -> None:
    """Write what `docker save` would to stdout."""
    with _opened(fields) as root, open(1, "wb", closefd=False) as output:
        archive = root.empty_image_archive if fields["is_empty"] else root.image_archive
        output.writelines(archive(fields["image_id"], fields["tags"]))


def fingerprint(fields: DirectoryFields[str]) -> str:
    """Return a digest of a tree's names and change times, which no program can set back."""
    digest = hashlib.sha256()
    pending = [fields["directory"]]
    while pending:
        status = os.lstat(path := pending.pop())
        digest.update(repr((path.removeprefix(fields["directory"]), status.st_ctime_ns, status.st_size)).encode())
        if stat.S_ISDIR(status.st_mode):
            pending += (f"{path}/{name}" for name in sorted(os.listdir(path)))
    return digest.hexdigest()


def measure(fields: DirectoryFields[str]) -> tuple[int, int]:
    """Return the bytes and the inodes that a tree takes on its disk. Fail if a part of it cannot be listed."""
    top = fields["directory"]
    pending = [f"{top}/{name}" for name in os.listdir(top)]
    hard_links: set[tuple[int, int]] = set()
    total = 0
    inodes = 0
    while pending:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # Its container still runs.
            status = os.lstat(path := pending.pop())
            inode = (status.st_dev, status.st_ino)
            if inode not in hard_links:
                total += status.st_blocks * _BLOCK_BYTES
                inodes += 1
            if stat.S_ISDIR(status.st_mode):
                pending += (f"{path}/{name}" for name in os.listdir(path))
            elif status.st_nlink > 1:
                hard_links.add(inode)
    return total, inodes


@contextlib.contextmanager
def _opened(fields: RootFields) -> Iterator[DockerRoot]:
    try:
        yield DockerRoot(Path(fields["root"]), Path(fields["containerd"]), fields["driver"])
    except UNREADABLE as error:
        raise TaskError("invalid", repr(error)) from error
