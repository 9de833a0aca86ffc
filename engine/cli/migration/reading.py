"""Worker tasks that read a data root of dockerd, which images and containers have shaped.

The worker sees the directories of that root at their own paths, read-only. Both tasks have the fields `root` and
`containerd`, the arguments of `DockerRoot`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from engine.cli.migration.docker_root import UNREADABLE, DockerRoot, Document
from engine.drivers.linux.sandbox.protocol import TaskError


def describe_root(fields: dict[str, Any]) -> Document:
    """Return images, volumes, networks and containers. Each container also has `UpperDir`, or `UpperDirError`."""
    with _opened(fields) as root:
        containers = root.containers()
        for container in containers:
            try:
                container["UpperDir"] = str(root.upper_dir(container))
            except UNREADABLE as error:
                container["UpperDirError"] = str(error)
        return {
            "images": root.images(),
            "volumes": root.volumes(),
            "networks": root.networks(),
            "containers": containers,
        }


def archive_image(fields: dict[str, Any]) -> None:
    """Write what `docker save` would to stdout. Further fields: image_id, tags."""
    with _opened(fields) as root, open(1, "wb", closefd=False) as output:
        output.writelines(root.image_archive(fields["image_id"], fields["tags"]))


@contextlib.contextmanager
def _opened(fields: dict[str, Any]) -> Iterator[DockerRoot]:
    try:
        yield DockerRoot(Path(fields["root"]), Path(fields["containerd"]))
    except UNREADABLE as error:
        raise TaskError("invalid", repr(error)) from error
