"""Says what uses the engine's disk, for the web console of `replay serve`.

Only names and sizes go to the browser, because the engine's answer also has volume options, which may contain
passwords.
"""

import heapq
import shutil
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from engine.aggregates.values.ids import short

LARGEST_MAX = 10


def disk_usage(read: Callable[[str], Any]) -> dict[str, object]:
    """Return the disk's `total` and `free` bytes, and the `kinds` of objects on it, the largest first.

    Args:
        read: Sends a GET request for an API path to the engine, and returns the parsed JSON. Its errors are passed on.

    Raises:
        OSError: The data root cannot be examined.
    """
    df = read("/system/df")
    snapshots = read("/snapshots")
    root = read("/info")["DockerRootDir"]
    images = (((row["RepoTags"] or [short(row["Id"].removeprefix("sha256:"))])[0], row["Size"]) for row in df["Images"])
    containers = ((row["Names"][0].removeprefix("/"), row.get("SizeRw", 0)) for row in df["Containers"])
    volumes = ((row["Name"], row["UsageData"]["Size"]) for row in df["Volumes"])
    cache = ((row["Description"] or row["ID"], row["Size"]) for row in df["BuildCache"])
    kept = ((f"{row['Type']} {row['Name']}", row["Size"]) for removal in read("/undo") for row in removal["Objects"])
    copies = [(f"{row['Volume']}@{row['Name']}", row["Size"]) for row in snapshots]
    kinds = [
        _kind("Images", df["ImageUsage"], images),
        _kind("Containers", df["ContainerUsage"], containers),
        _kind("Volumes", df["VolumeUsage"], volumes),
        _kind("Build cache", df["BuildCacheUsage"], cache),
        _kind("Snapshots", {"TotalCount": len(copies), "TotalSize": sum(size for _, size in copies)}, copies),
        _kind("Kept for undo", df.get("UndoUsage", {}), kept),
    ]
    disk = shutil.disk_usage(root)
    return {"root": root, "total": disk.total, "free": disk.free, "kinds": sorted(kinds, key=lambda k: -k["size"])}


def _kind(title: str, usage: Mapping[str, int], sizes: Iterable[tuple[str, int]]) -> dict[str, Any]:
    return {
        "title": title,
        "count": usage.get("TotalCount", 0),
        "size": usage.get("TotalSize", 0),
        "reclaimable": usage.get("Reclaimable", 0),
        "largest": heapq.nlargest(LARGEST_MAX, (pair for pair in sizes if pair[1] > 0), key=lambda pair: pair[1]),
    }
