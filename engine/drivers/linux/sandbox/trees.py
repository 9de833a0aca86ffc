"""The trees that a task is given. They may stand anywhere in its fields; the task finds a path in its root there."""

from collections.abc import Mapping
from typing import Any, cast

import msgspec

from engine.aggregates.values.container.id_map import IdMap
from engine.drivers.linux.sandbox.protocol import REQUEST_FD
from engine.drivers.linux.supervisor.confinement.plans import IdMaps, Mount


class Bind(msgspec.Struct, frozen=True):
    """A directory or file of the host, with the mounts below it. No device can be opened in it.

    Attributes:
        source: A path that the engine or the host's administrator controls.
        subpath: The part of the source to mount. Links in it cannot leave the source.
        optional: If the source does not exist, the task gets a path that does not exist.
        follow_links: False makes the kernel follow no symbolic link, for trees that a container can change meanwhile.
        executable: Programs in it can be run.
        is_device: The source is a device, which can be opened.
        shared_parent: A directory above the source. Binds with the same one are on one mount, so that hard links
            between them work. They are writable, and nothing else of the parent is visible.
        id_map: Show the owners that a container with this map sees. If the file system cannot, the host's are visible.
        needs_id_map: If `id_map` cannot be applied, the task gets an empty directory or file with nothing mounted.
        exact_source: The source itself must not contain a symbolic link.
        recursive: False leaves out the mounts below it.
        target: The path in the worker's root. By default it gets a number.
    """

    source: str
    writable: bool = False
    subpath: str = ""
    optional: bool = False
    follow_links: bool = True
    executable: bool = False
    is_device: bool = False
    shared_parent: str = ""
    id_map: IdMaps | None = None
    needs_id_map: bool = False
    exact_source: bool = False
    recursive: bool = True
    target: str = ""


class Overlay(msgspec.Struct, frozen=True):
    """Layers, merged by the kernel. Without any, an empty directory.

    Attributes:
        lowers: The lower directories, topmost first.
        upper: Makes the overlay writable, together with `work`.
        volatile: Never sync the upper directory.
        subpath: The path to show below the merged root, as in `Bind`.
        target: As in `Bind`.
    """

    lowers: tuple[str, ...]
    upper: str = ""
    work: str = ""
    volatile: bool = False
    subpath: str = ""
    target: str = ""


Mounted = Bind | Overlay


class OpenFile(msgspec.Struct, frozen=True):
    """A descriptor of the engine. The task gets the number of its own copy."""

    fd: int


class FieldEncoder:
    """Converts fields to JSON data, and collects the trees and descriptors in them."""

    def __init__(self) -> None:
        self.mounts: list[Mount] = []
        self.fds: list[int] = []

    def encode(self, value: object) -> Any:
        """Return a copy of `value` with a path for each tree, and the worker's number for each descriptor."""
        if isinstance(value, Bind | Overlay):
            mount = cast(Mount, msgspec.structs.asdict(value))
            mount["target"] = mount.get("target") or f"/trees/{len(self.mounts)}"
            mount["writable"] = value.writable if isinstance(value, Bind) else bool(value.upper)
            self.mounts.append(mount)
            return mount["target"]
        if isinstance(value, OpenFile):
            self.fds.append(value.fd)
            return REQUEST_FD + len(self.fds)
        if isinstance(value, msgspec.Struct):
            return msgspec.to_builtins(value)
        if isinstance(value, Mapping):
            return {key: self.encode(item) for key, item in value.items()}
        if isinstance(value, list | tuple):
            return [self.encode(item) for item in value]
        return value


def encode_id_map(id_map: IdMap | None) -> IdMaps | None:
    """Convert an id map for a task's fields."""
    if id_map is None:
        return None
    return {
        "uids": [(ids.inside, ids.outside, ids.size) for ids in id_map.uids],
        "gids": [(ids.inside, ids.outside, ids.size) for ids in id_map.gids],
    }
