"""Finds out where files really are, whichever links and bind mounts lead to them."""

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from engine.cli.migration.trees import real_path
from engine.drivers.linux import mountinfo
from engine.lib.files import exists, is_link


class Location(NamedTuple):
    """A file system, and a path from its top. A folder has only one location."""

    device: str
    path: Path

    @property
    def with_parents(self) -> list[Location]:
        return [Location(self.device, path) for path in (self.path, *self.path.parents)]


class Mounts:
    """The host's mounts at one moment."""

    def __init__(self) -> None:
        # A later mount covers an earlier one at the same path.
        self._shown = {Path(mount.mount_point): Location(mount.device, Path(mount.root)) for mount in mountinfo.read()}
        self._shown.setdefault(Path("/"), Location("", Path("/")))  # in a chroot

    def mount_point_of(self, path: Path) -> Path:
        """Return the innermost mount point above the place that a path leads to."""
        path = real_path(path)
        return next(ancestor for ancestor in (path, *path.parents) if ancestor in self._shown)

    def locate(self, path: Path) -> Location:
        mount_point = self.mount_point_of(path)
        top = self._shown[mount_point]
        return Location(top.device, top.path / real_path(path).relative_to(mount_point))

    def paths_to(self, folder: Path) -> set[Path]:
        """Return the paths without links at which the host shows a whole folder."""
        location = self.locate(folder)
        above = set(location.with_parents)
        paths = (point / location.path.relative_to(top.path) for point, top in self._shown.items() if top in above)
        return {path for path in paths if self.locate(path) == location}

    def parts_of(self, folder: Path) -> set[Path]:
        """Return the mount points that show something from inside a folder."""
        device, path = self.locate(folder)
        return {point for point, top in self._shown.items() if top.device == device and path in top.path.parents}

    def overlapping(self, folders: Iterable[Path]) -> Iterator[tuple[Path, Path]]:
        """Yield each folder that is the same as another one or inside it, with that one."""
        seen: dict[Location, Path] = {}
        for location, folder in sorted((self.locate(folder), folder) for folder in set(folders)):
            yield from ((folder, seen[ancestor]) for ancestor in location.with_parents if ancestor in seen)
            seen.setdefault(location, folder)


class Places:
    """Some folders, with everything in them."""

    def __init__(self, folders: Iterable[Path]) -> None:
        self._mounts = Mounts()
        self._locations = set(map(self._mounts.locate, folders))

    def __contains__(self, path: Path) -> bool:
        """Return whether a path leads into or through one of the folders. Raises OSError, also for a loop of links."""
        steps = [step for step in (path, *path.parents) if exists(step)]
        if any(self._locations.intersection(self._mounts.locate(step).with_parents) for step in steps):
            return True
        return any(real_path(step.parent) / step.readlink() in self for step in steps if is_link(step))
