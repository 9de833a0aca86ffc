"""Lists the mounts of a Compose project, from its containers and from its Compose file. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import CONFIG_FILES_LABEL, WORKING_DIR_LABEL, project_of
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.labels import SNAPSHOT_LABEL, excluded_paths, included_paths
from engine.aggregates.values.volume.drivers import LOCAL
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.aggregates.volume import VolumeState
from engine.formats.project.inventory import HELPER, Inventory, Label, Mount
from engine.planning.project.services import WantedMount, WantedService
from engine.planning.snapshot import bound_folder, normalized, places_of, source_of
from engine.projections.views import Views


def mounts_of(containers: Sequence[ContainerState], services: Mapping[str, WantedService], views: Views) -> list[Mount]:
    """Return the volumes and binds of a project's containers, and then those of the services in its Compose file.

    For a service in that file, the labels come from the file. For other services, they come from the containers.
    """
    mounts = []
    for state in containers:
        service = state.service
        labels = services[service].labels if service in services else state.config.labels or {}
        for point in state.mounts:
            if (data := source_of(point, views)) is not None:
                mounts.append(_mount(service, point.destination, data.name, point.rw, labels, state.container_id))
    for service, wanted in services.items():
        # A helper may mount another source at the same path, which must not look like a change of the service.
        for user, used in ((service, wanted.mounts.items()), (service + HELPER, wanted.helper_mounts)):
            for path, mount in used:
                if mount.source and wanted.replicas:
                    source = _source(mount, views)
                    mounts.append(_mount(user, normalized(path), source, mount.is_writable, wanted.labels))
    return mounts


def _mount(
    service: str, path: str, source: str, is_writable: bool, labels: Mapping[str, str], container_id: str = ""
) -> Mount:
    label = Label.NONE
    if path in excluded_paths(labels):
        label = Label.LEAVE_OUT
    elif path in included_paths(labels):
        label = Label.INCLUDE
    return Mount(
        service=service, path=path, source=source, is_writable=is_writable, label=label, container_id=container_id
    )


def _source(mount: WantedMount, views: Views) -> str:
    if isinstance(parse_data(mount.source), Folder):
        return normalized(mount.source)
    return bound_folder(views.volumes.get(mount.source) or _planned_volume(mount)) or mount.source


def volume_named(name: str, services: Mapping[str, WantedService], views: Views) -> VolumeState | None:
    """Return a volume's state. One that Compose has yet to create has only its driver and its options."""
    mounts = (pair for service in services.values() for pair in (*service.mounts.items(), *service.helper_mounts))
    wanted = (mount for _, mount in mounts if mount.source == name)
    return views.volumes.get(name) or next(map(_planned_volume, wanted), None)


def _planned_volume(mount: WantedMount) -> VolumeState:
    return VolumeState(name=VolumeName(mount.source), driver=mount.driver or LOCAL.name, options=mount.options)


class ReplacedSource(NamedTuple):
    """The source of a bind, of which the running container with that name has a former file or folder."""

    source: str
    service: str
    container: str


class ForeignPlace(NamedTuple):
    """A volume or a path that the backup of another project should have.

    Attributes:
        compose_file: For that project's folder, its first Compose file; "" for a source that it can write.
    """

    project: str
    compose_file: str = ""


def places_of_other_projects(project: str, views: Views) -> dict[str, ForeignPlace]:
    """Return the folder and the writable sources of all other projects."""
    folders, sources = {}, {}
    for state in views.containers:
        labels = state.config.labels or {}
        other = project_of(labels)
        if other in ("", project):
            continue
        folder, file = labels.get(WORKING_DIR_LABEL, ""), labels.get(CONFIG_FILES_LABEL, "").partition(",")[0]
        if folder.startswith("/") and file.startswith("/"):
            folders[normalized(folder)] = ForeignPlace(other, normalized(file))
        for point in state.mounts:
            if point.rw and (names := places_of(state, point, views)):
                sources[names[-1].name] = ForeignPlace(other)
    return folders | sources


def unmatched_labels(inventory: Inventory, services: Mapping[str, WantedService]) -> Iterator[str]:
    """Yield a warning for each path in a label `ishmael.snapshot` at which the service mounts nothing."""
    for name, service in services.items():
        mounted = {mount.path for entry in inventory for mount in entry.mounts if mount.owner == name}
        mounted.update(map(normalized, service.mounts))
        for path in sorted({*included_paths(service.labels), *excluded_paths(service.labels)} - mounted):
            yield f"The label {SNAPSHOT_LABEL} of {name} has no effect for {path}: nothing is mounted there."
