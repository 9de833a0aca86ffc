"""Finds the volumes and host folders of a Compose project that get a snapshot before an upgrade. Pure.

These are all that the project can write to, unless the label `ishmael.snapshot` excludes them. System paths, sockets,
single files and tmpfs volumes get no snapshot. See docs/reference/upgrades.md.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import service_name
from engine.aggregates.values.ids import ANONYMOUS_VOLUME, VolumeName, short
from engine.aggregates.values.labels import SNAPSHOT_LABEL, excluded_paths, included_paths
from engine.aggregates.values.upgrade import ExitCode, Omission
from engine.aggregates.values.volume.drivers import LOCAL
from engine.aggregates.values.volume.folders import Data, Folder, Volume, is_within, parse_data
from engine.aggregates.volume import VolumeState
from engine.planning.snapshot import bound_folder, normalized, outermost_folders, source_of
from engine.planning.upgrade.wanted import WantedMount, WantedService
from engine.projections.views import Views


class Mount(NamedTuple):
    """A volume or a folder at a path of a service.

    Attributes:
        container: The present container that has it; None for a mount in the Compose file.
    """

    service: str
    path: str
    data: Data
    is_writable: bool
    container: ContainerState | None = None


class Obstacle(NamedTuple):
    """Why a volume or folder cannot have a snapshot, or could not be restored.

    Attributes:
        problem: The reason, as a sentence without its full stop.
        remedy: How to fix the problem without excluding the data, such as "stop that container"; or "".
        may_include: The user can force a snapshot by naming the path in the label `ishmael.snapshot`.
    """

    data: Data
    problem: str
    remedy: str = ""
    may_include: bool = False


class ProjectMounts:
    """The mounts of a project's containers and of the services in its Compose file.

    Labels can include paths in the snapshot or exclude them. For a service in the Compose file, the labels come from
    the file. For orphans and inactive services, they come from the containers.

    Attributes:
        all: The mounts, without volumes that are a tmpfs.
        volumes: The state of each volume. One that Compose has yet to create has only its driver and options.
        included: The data that a label names, which is saved at any size.
        excluded: The data that a label leaves out.
        writable: The data that can be written and is not left out. It may still be a single file or a system path.
    """

    def __init__(self, containers: Sequence[ContainerState], services: Mapping[str, WantedService], views: Views):
        self._services = services
        self._views = views
        self._labels = {service_name(state.config.labels): state.config.labels or {} for state in containers}
        self._labels |= {name: service.labels for name, service in services.items()}
        self.volumes: dict[VolumeName, VolumeState] = {}
        mounts = [*(mount for state in containers for mount in self._of_container(state)), *self._of_file()]
        self.all = [mount for mount in mounts if not self._is_tmpfs(mount.data)]
        self.included = {mount.data for mount in self.all if mount.path in included_paths(self._labels[mount.service])}
        self.excluded = {mount.data for mount in self.all if mount.path in excluded_paths(self._labels[mount.service])}
        self.writable = {mount.data for mount in self.all if mount.is_writable} - self.excluded

    def _of_container(self, state: ContainerState) -> Iterator[Mount]:
        for point in state.mounts:
            if (data := source_of(point, self._views)) is not None:
                if volume := self._views.volumes.get(data.name):
                    self.volumes[volume.name] = volume
                yield Mount(service_name(state.config.labels), point.destination, data, point.rw, state)

    def _of_file(self) -> Iterator[Mount]:
        for name, service in self._services.items():
            for path, mount in service.mounts.items():
                if mount.source and service.replicas:
                    yield Mount(name, normalized(path), self._source(mount), mount.is_writable)

    def _source(self, mount: WantedMount) -> Data:
        data = parse_data(mount.source)
        if isinstance(data, Folder):
            return Folder(normalized(data.name))
        planned = VolumeState(name=data.name, driver=mount.driver or LOCAL.name, options=mount.options)
        volume = self.volumes[data.name] = self._views.volumes.get(data.name) or planned
        return Folder(path) if (path := bound_folder(volume)) else data

    def _is_tmpfs(self, data: Data) -> bool:
        volume = self.volumes.get(data.name) if isinstance(data, Volume) else None
        return volume is not None and volume.local_options.get("type") == "tmpfs"

    def include_all_volumes(self) -> None:
        """Let every volume get a snapshot, whatever its size and the labels, also if it is mounted read-only."""
        volumes = {mount.data for mount in self.all if isinstance(mount.data, Volume)}
        self.included |= volumes
        self.writable |= volumes
        self.excluded -= volumes

    def of(self, data: Data) -> list[Mount]:
        return [mount for mount in self.all if mount.data == data]

    def can_write(self, data: Data) -> bool:
        return any(mount.is_writable for mount in self.of(data))

    def describe(self, data: Data) -> str:
        """Return the name of a volume or folder for messages. An anonymous volume also gets its path and service."""
        if isinstance(data, Volume) and ANONYMOUS_VOLUME.fullmatch(data.name) and (mounts := self.of(data)):
            return f"{short(data.name)} ({mounts[0].path} of {mounts[0].service})"
        return data.name

    def is_labellable(self, data: Data) -> bool:
        """Return whether a service in the Compose file mounts this volume or folder.

        The present containers of such a service count too. If there is no such service, a label `ishmael.snapshot` in
        that file cannot include or exclude the data.
        """
        return any(mount.service in self._services for mount in self.of(data))

    def covered(self, ignored: Collection[Data]) -> list[Data]:
        """Return the volumes and folders that get a snapshot: the writable ones that are not excluded or `ignored`.

        `ignored` has the binds that are not data, such as sockets. A folder inside another returned folder is omitted,
        because it is saved with that one, unless an excluded folder lies between the two.
        """
        candidates = self.writable.difference(ignored)

        def is_saved_with(data: Data, outer: Data) -> bool:
            between = (folder for folder in self.excluded if is_within(folder, outer))
            return (
                outer != data and is_within(data, outer) and not any(is_within(data, excluded) for excluded in between)
            )

        outermost = (data for data in candidates if not any(is_saved_with(data, outer) for outer in candidates))
        return sorted(outermost, key=lambda data: data.name)

    def left_out_of(self, name: str) -> tuple[str, ...]:
        """Return the subfolders that labels exclude from the snapshot of the folder `name`.

        The paths are relative to that folder: `/srv/app/media` in `/srv/app` gives `/media`.
        """
        inner = (folder for folder in self.excluded if is_within(folder, parse_data(name)))
        return tuple(folder.name.removeprefix(name) for folder in outermost_folders(inner))

    def unmatched_labels(self) -> Iterator[str]:
        """Yield a warning for each path in a label `ishmael.snapshot` at which the service mounts nothing."""
        for name, service in self._services.items():
            mounted = {*map(normalized, service.mounts), *(mount.path for mount in self.all if mount.service == name)}
            for path in sorted({*included_paths(service.labels), *excluded_paths(service.labels)} - mounted):
                yield f"The label {SNAPSHOT_LABEL} of {name} has no effect for {path}: nothing is mounted there."

    def refusals(self, obstacles: Sequence[Obstacle]) -> Iterator[Omission]:
        """Yield an error for each service with volumes or folders that cannot have a snapshot.

        Data that several services mount is reported for just one of them. Each error suggests a value for the label
        `ishmael.snapshot` that avoids the error.
        """
        by_service: dict[str, list[tuple[str, Obstacle]]] = {}
        for obstacle in obstacles:
            mount = next(mount for mount in self.of(obstacle.data) if mount.service in self._services)
            by_service.setdefault(mount.service, []).append((mount.path, obstacle))
        for service, found in by_service.items():
            paths = {path for path, _ in found}
            includable = {path for path, obstacle in found if obstacle.may_include}
            remedies = dict.fromkeys(obstacle.remedy for _, obstacle in found if obstacle.remedy)
            options = list(remedies)
            if includable:
                label = self._label(service, include=includable, exclude=paths - includable)
                options.append(f"give {service} the label `{label}` to save it all the same")
            label = self._label(service, include=(), exclude=paths)
            options.append(f"give {service} the label `{label}` to leave it out")
            caution = "A rollback does not restore what is left out, so leave out only media, downloads and caches."
            advice = ", or ".join(options)
            yield Omission(
                key=f"data {service} {' '.join(sorted(paths))}",
                text="; ".join(obstacle.problem for _, obstacle in found),
                advice=f"{advice[0].upper()}{advice[1:]}. {caution}",
                exit_code=ExitCode.INCOMPLETE,
            )

    def _label(self, service: str, *, include: Collection[str], exclude: Collection[str]) -> str:
        """Return a service's label with further paths, as a line for the Compose file."""
        labels = self._labels[service]
        included = sorted({*included_paths(labels), *include}.difference(exclude))
        excluded = sorted({*excluded_paths(labels), *exclude})
        return f"{SNAPSHOT_LABEL}: {','.join((*included, *(f'-{path}' for path in excluded)))}"
