"""The interfaces to volumes and to the sources of bind mounts."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.resolved_path import Content, ResolvedPath


class Fill(NamedTuple):
    """A copy-up of an image's directory into a volume.

    Attributes:
        path: The directory in the image.
        subpath: An existing empty directory of the volume to fill instead of its root. Symlinks cannot lead out of the
            volume.
    """

    name: VolumeName
    path: str
    subpath: str = ""


class VolumeReader(Protocol):
    """Lists and measures volumes."""

    async def usages(self, names: Sequence[VolumeName], *, allocated: bool = False) -> Mapping[VolumeName, int]:
        """Return the size of each volume that can be measured, in bytes. This reads all of their directories.

        With `allocated`, a file counts with the space that it takes on the disk, so without its holes.
        """
        ...

    async def list(self) -> tuple[VolumeName, ...]: ...


class Volumes(VolumeReader, Protocol):
    """The volumes of one driver. The local driver keeps them in `<root>/volumes/<name>/_data`."""

    async def create(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> str:
        """Create the volume if it does not exist, and return its mountpoint.

        `unless` is called right before the creation. If it returns true, nothing is created.
        """
        ...

    async def sync(self, name: VolumeName) -> None:
        """Make the volume's directory survive a power cut. Raises DriverError, also if it does not exist."""
        ...

    async def missing(self, names: Sequence[VolumeName]) -> Sequence[VolumeName]:
        """Return those of the volumes that have no data directory. Raises DriverError."""
        ...

    async def remove(self, name: VolumeName) -> None: ...

    async def mount(self, name: VolumeName, options: Mapping[str, str]) -> str:
        """Make the volume ready (a `type=nfs` is mounted on first use) and return the path to bind. Idempotent."""
        ...

    async def unmount(
        self, name: VolumeName, options: Mapping[str, str], *, unless: Callable[[], bool] = lambda: False
    ) -> None:
        """Undo `mount`. Idempotent.

        `unless` is called while no other operation uses the volume. If it returns true, nothing happens.
        """
        ...

    def may_fill(
        self, name: VolumeName, options: Mapping[str, str], lowers: tuple[str, ...], path: str, *, subpath: str = ""
    ) -> bool:
        """Whether `fill` may have something to do. Takes microseconds; true if it is not certain."""
        ...

    async def fill(self, fills: Sequence[Fill], lowers: tuple[str, ...]) -> None:
        """Copy directories of an image into empty volumes (copy-up), with owners, modes and xattrs.

        A volume stays as it is if it has files, or if the image lacks the directory. Pass all volumes of a container at
        once, because each call starts a process. `lowers` are the image's layer directories, topmost first.
        """
        ...


class DockerUse(NamedTuple):
    """A container that Docker runs, by its name, and a folder to which it can write."""

    container: str
    folder: str


class HostPathReader(Protocol):
    """Reads the paths of the host that containers bind."""

    async def resolve(self, path: str) -> ResolvedPath:
        """Follow the symbolic links in an absolute path, which need not exist.

        Raises:
            DriverError: A file system on the way does not answer, or a link leads to a name that is not UTF-8, or
                to a path of more than 4,095 bytes.
        """
        ...


class HostPaths(HostPathReader, Protocol):
    """Sources of bind mounts, which belong to the user."""

    async def ensure(self, path: str, *, create: bool) -> None:
        """Check that a bind's source exists. With `create`, create a missing directory, as `-v` does.

        Raises:
            DriverError: INVALID if it does not exist.
        """
        ...

    async def content(self, path: str) -> Content:
        """Return what is at a path without links. Raises DriverError if that cannot be found out."""
        ...

    def mount_points(self) -> list[str]:
        """Return the host's mount points, without touching them."""
        ...

    async def unresponsive(self, paths: Collection[str], timeout_s: float) -> list[str]:
        """Return the mount points of file systems that do not answer within the timeout.

        It checks those that a request is waiting for, and network or FUSE file systems at or below `paths`.
        """
        ...

    async def used_by_docker(self, service: str, folders: Collection[str]) -> DockerUse | None:
        """Find a running container of a Docker on this host that can write to one of the folders, by any path.

        Args:
            service: Only containers of a Compose service with this name count, in whichever project.
            folders: Files and system directories among them are ignored.

        Returns:
            None if there is none. Also if Docker's files cannot be read, which is logged.
        """
        ...

    async def owner(self, path: str) -> tuple[int, int]:
        """Return the uid and gid of the source of an `idmap` bind.

        Raises:
            DriverError: INVALID if it cannot be examined, or if the path contains a symbolic link.
        """
        ...

    async def check_propagation(self, path: str, propagation: str) -> None:
        """Raise DriverError unless the mount that contains `path` supports this propagation mode."""
        ...

    async def relabel(self, path: str, label: str) -> None:
        """Give a tree an SELinux label, unless its root already has it.

        Symlinks inside it are not followed, and file systems without labels are skipped.

        Raises:
            DriverError: It failed; INVALID for a system directory.
        """
        ...
