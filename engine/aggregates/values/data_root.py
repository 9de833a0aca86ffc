"""The folders of the data root, each of which an administrator can put on a disk of its own."""

from __future__ import annotations

import enum
from pathlib import PurePosixPath

import msgspec


class DataFolder(enum.StrEnum):
    """A folder of the data root that holds the files of objects."""

    BUILDS = "builds"
    CACHE_MOUNTS = "cache-mounts"
    CONTAINERS = "containers"
    CONTENT = "content"
    DOCKER = "docker"
    KEPT = "kept"
    LAYERS = "layers"
    PLUGINS = "plugins"
    ROOTFS = "rootfs"
    SNAPSHOTS = "snapshots"
    VOLUMES = "volumes"


class Placement(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fact that a path in the data root is a mount point or a symbolic link, and so may be on another disk.

    The device is not recorded, because device numbers can change with a reboot.

    Attributes:
        link_disk: For a link, the mount point of the file system that holds its target. "" for a mount.
    """

    link_disk: str = ""

    def __str__(self) -> str:
        return f"a link to the file system at {self.link_disk}" if self.link_disk else "a mount"

    def is_lost(self, present: Placement | None) -> bool:
        """Return whether the disk that this placement recorded is no longer mounted.

        `present` is the path's placement now, or None if the path is neither a mount point nor a link any more, which
        counts as lost. A link's disk is also lost if the link's target is now on a file system that is mounted further
        up.
        """
        if present is None:
            return True
        return PurePosixPath(present.link_disk) in PurePosixPath(self.link_disk).parents
