"""The folders of the data root, each of which an administrator can put on a disk of its own."""

import enum
from pathlib import PurePosixPath
from typing import override

import msgspec


class DataFolder(enum.StrEnum):
    """A top-level folder of the engine's data directory, such as `volumes` or `layers`."""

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

    @override
    def __str__(self) -> str:
        return f"a link to the file system at {self.link_disk}" if self.link_disk else "a mount"

    def is_lost(self, present: Placement | None) -> bool:
        """Return whether the disk that held this path when the placement was recorded is no longer mounted.

        `present` describes the path as it is now. It is None if the path is no longer a mount point or a symbolic link,
        and then the disk counts as lost. The disk also counts as lost if a link's target was on a file system mounted
        at `/mnt/big`, for example, and is now on one that is mounted further up, such as `/`.
        """
        if present is None:
            return True
        return PurePosixPath(present.link_disk) in PurePosixPath(self.link_disk).parents
