"""The folders of the data root, each of which an administrator can put on a disk of its own."""

from __future__ import annotations

import enum


class DataFolder(enum.StrEnum):
    """A folder of the data root that holds the files of objects."""

    BUILDS = "builds"
    CACHE_MOUNTS = "cache-mounts"
    CONTAINERS = "containers"
    CONTENT = "content"
    KEPT = "kept"
    LAYERS = "layers"
    PLUGINS = "plugins"
    ROOTFS = "rootfs"
    SNAPSHOTS = "snapshots"
    VOLUMES = "volumes"
