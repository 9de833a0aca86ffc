"""Port: the volumes of one driver, and the sources of containers' mounts."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from engine.aggregates.values.ids import VolumeName


class Fill(NamedTuple):
    """path: a directory of the image. subpath: fill this existing empty directory of the volume instead of the whole
    volume; links cannot leave the volume."""

    name: VolumeName
    path: str
    subpath: str = ""


class Volumes(Protocol):
    """The local driver: `<root>/volumes/<name>/_data`."""

    async def create(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> str:
        """Create the volume if it does not exist, and return its mountpoint. unless: called right before the creation;
        if it returns true, nothing is created."""
        ...

    async def remove(self, name: VolumeName) -> None: ...

    async def mount(self, name: VolumeName, options: Mapping[str, str]) -> str:
        """Make the volume ready (a `type=nfs` is mounted on first use) and return the path to bind. Idempotent."""
        ...

    async def unmount(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> None:
        """Undo `mount`. Idempotent. unless: called while no other operation uses the volume; if it returns true,
        nothing happens."""
        ...

    async def usages(self, names: Sequence[VolumeName]) -> Mapping[VolumeName, int]:
        """Return the bytes in volumes; those that cannot be measured are omitted. Takes as long as reading all their
        directories."""
        ...

    async def list(self) -> tuple[VolumeName, ...]: ...

    def may_fill(
        self, name: VolumeName, options: Mapping[str, str], lowers: tuple[str, ...], path: str, *, subpath: str = ""
    ) -> bool:
        """Whether `fill` may have something to do. Takes microseconds; true if it is not certain."""
        ...

    async def fill(self, fills: Sequence[Fill], lowers: tuple[str, ...]) -> None:
        """Copy-up: copy directories of an image into empty volumes, with ownership, modes and xattrs. One call serves
        all volumes of a container, because a call costs a process. lowers: directories of the image's layers, topmost
        first. A volume that has files stays as it is, and so does one whose directory the image does not have."""
        ...


class HostPaths(Protocol):
    """Sources of bind mounts, which belong to the user."""

    async def ensure(self, path: str, *, create: bool) -> None:
        """Check that a bind's source exists. create: create a missing directory, as `-v` does. Raises
        DriverError(INVALID) `bind source path does not exist: ...`."""
        ...

    async def unresponsive(self, paths: Collection[str], timeout_s: float) -> list[str]:
        """Return the mount points of file systems that do not answer within the timeout: those that a request waits
        for, and network or FUSE file systems at or below these paths."""
        ...

    async def check_propagation(self, path: str, propagation: str) -> None:
        """Raises DriverError unless the mount that a bind's source is on passes mounts on in this mode."""
        ...

    async def relabel(self, path: str, label: str) -> None:
        """Give a tree an SELinux label, unless its top has it. Follows no link inside it, and skips file systems
        without labels. Raises DriverError, INVALID for a folder of the system."""
        ...
