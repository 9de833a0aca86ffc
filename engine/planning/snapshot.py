"""Rules for the names of snapshots, and for the volumes and folders that can have them. Pure."""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime
from itertools import count

from engine.aggregates.container.commands import CreateContainer
from engine.aggregates.container.state import ContainerState
from engine.aggregates.snapshot import ProjectData, SnapshotState
from engine.aggregates.values.container.compose import PROJECT_LABEL, SERVICE_LABEL
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import RESTRICTED_NAME
from engine.aggregates.values.labels import ALL, ON_REPLACE, SNAPSHOT_LABEL, marked_paths
from engine.aggregates.values.volume.drivers import LOCAL
from engine.aggregates.values.volume.folders import Folder, is_folder, is_within, overlap
from engine.aggregates.values.volume.secrets import is_bind
from engine.aggregates.volume import NAME_BYTES_MAX, VolumeState
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.projections.views import Views

FROM_OPTION = "from"
"""The option of the driver `local` that makes a clone."""


def check_snapshot_label(labels: Mapping[str, str]) -> None:
    """Raise Rejected(INVALID) if a volume's label asks for snapshots that cannot be taken."""
    if (value := labels.get(SNAPSHOT_LABEL, ON_REPLACE)) not in (ON_REPLACE, ""):
        raise Rejected(Reason.INVALID, f'invalid label {SNAPSHOT_LABEL}="{value}": for a volume, use "{ON_REPLACE}"')


def check_snapshot_name(name: str) -> None:
    """Raise Rejected(INVALID) unless the name is valid for both parts of `VOLUME@NAME`."""
    if not RESTRICTED_NAME.fullmatch(name) or len(name) > NAME_BYTES_MAX:
        rule = f"2 to {NAME_BYTES_MAX} characters of [a-zA-Z0-9][a-zA-Z0-9_.-]"
        raise Rejected(Reason.INVALID, f'invalid name "{name}": it must have {rule}')


def timestamp_of(time_ns: int) -> str:
    """Return `20261226-120000`, in UTC."""
    return f"{datetime.fromtimestamp(time_ns // SECOND_NS, UTC):%Y%m%d-%H%M%S}"


def unused_name(name: str, is_taken: Callable[[str], bool]) -> str:
    """Return the name, with a number appended if it is taken."""
    numbered = (f"{name}-{number}" for number in count(2))
    return next(candidate for candidate in numbered if not is_taken(candidate)) if is_taken(name) else name


def has_own_files(volume: VolumeState) -> bool:
    """Return whether a volume's data is in the data root, which snapshots require."""
    return volume.driver == LOCAL.name and not volume.local_options.get("device")


def check_own_files(volume: VolumeState) -> None:
    if not has_own_files(volume):
        raise Rejected(Reason.INVALID, no_snapshots_of(volume))


def no_snapshots_of(volume: VolumeState) -> str:
    if bound_folder(volume):
        return f"volume {volume.name} is the folder {bound_folder(volume)}, which gets snapshots only if it is named"
    place = "on a device" if volume.driver == LOCAL.name else f"kept by the driver {volume.driver}"
    return f"volume {volume.name} cannot have snapshots: its data is {place}"


def failure_of_restore(state: SnapshotState) -> tuple[str, str]:
    """Return the cause and the remedy for a folder that could not be overwritten, without full stops."""
    return f"the restore of {state.volume} is incomplete, so no container starts on it: {state.error}", (
        f"Use `docker snapshot restore` with {state.spec.source} to try again, or with {state.reference} for the "
        "former data. To keep the folder as it is, remove one of the two"
    )


def normalized(path: str) -> str:
    return "/" + posixpath.normpath(f"/{path}").lstrip("/")


def bound_folder(volume: VolumeState | None) -> str:
    """Return the folder of a local volume that is a bind, or ""."""
    options = volume.local_options if volume is not None and volume.driver == LOCAL.name else {}
    return normalized(options["device"]) if is_bind(options) else ""


def source_of(point: MountPoint, views: Views) -> str:
    """Return the volume or the folder that has a mount's data, or ""."""
    if point.type != "volume":
        return normalized(point.source) if point.type == "bind" else ""
    return bound_folder(views.volumes.get(point.name)) or point.name


def sources_of(container: ContainerState, views: Views, *, writable: bool = False) -> list[str]:
    return [name for point in container.mounts if (point.rw or not writable) and (name := source_of(point, views))]


def writes_to(container: ContainerState, source: str, views: Views) -> bool:
    """Return whether a container can write to a volume, or to any part of a folder."""
    return any(overlap(name, source) for name in sources_of(container, views, writable=True))


def marked_sources(container: ContainerState | CreateContainer, views: Views) -> list[str]:
    """Return the volumes and folders of a container that get a snapshot at each update.

    A folder may be a huge share, so it gets a snapshot only if the label names its path.
    """
    paths, marked = marked_paths(container.config.labels or {}), []
    for point in container.mounts:
        name, volume = source_of(point, views), views.volumes.get(point.name)
        is_named = point.destination in paths
        is_implied = volume is not None and (ALL in paths or volume.labels.get(SNAPSHOT_LABEL) == ON_REPLACE)
        if (is_named and point.rw) if is_folder(name) else name and (is_named or is_implied):
            marked.append(name)
    return list(dict.fromkeys(marked))


def outermost_folders(names: Collection[str]) -> list[Folder]:
    """Return the folders among these names, without those that lie in another one."""
    paths = sorted(set(filter(is_folder, names)))
    return [Folder(path) for path in paths if not any(is_within(path, other) for other in paths if other != path)]


def chosen_sources(names: Collection[str], views: Views) -> tuple[list[VolumeState | Folder], list[str]]:
    """Resolve names of volumes, folders or containers to the volumes and folders that get a snapshot.

    The second result has a warning for each volume that is left out.

    Raises:
        Rejected: A name stands for nothing that can have snapshots.
    """
    chosen: set[str] = set()
    for name in names:
        if is_folder(name):
            if not any(normalized(name) in sources_of(each, views, writable=True) for each in views.containers):
                raise Rejected(Reason.INVALID, f"folder {name} cannot have snapshots: no container mounts it writable")
            chosen.add(normalized(name))
        elif path := bound_folder(volume := views.volumes.get(name)):
            chosen.update(each.name for each in chosen_sources([path], views)[0])
        elif volume is not None:
            check_own_files(volume)
            chosen.add(name)
        else:
            chosen.update(_data_of_container(name, views))
    volumes = [views.volumes.find(name) for name in sorted(chosen) if not is_folder(name)]
    warnings = [no_snapshots_of(each) for each in volumes if not (has_own_files(each) or bound_folder(each) in chosen)]
    sources: list[VolumeState | Folder] = [*outermost_folders(chosen), *filter(has_own_files, volumes)]
    if not names:
        raise Rejected(Reason.INVALID, "specify a volume, a folder, or a container that has one")
    if not sources:
        problem = f"there is no volume, and no folder that the label {SNAPSHOT_LABEL} names"
        raise Rejected(Reason.INVALID, "; ".join(warnings) or problem)
    return sources, warnings


def project_data(name: str, views: Views) -> tuple[ProjectData, list[VolumeState | Folder], list[str]]:
    """Like `chosen_sources`, for the containers and volumes of a Compose project.

    The warnings also name the data that would be lost if the project were moved to another host.
    """
    containers = views.containers.of_scope(f"project/{name}")
    if not containers:
        remedy = "after `docker compose down`, run `docker compose create` first"
        raise Rejected(Reason.NOT_FOUND, f"no container belongs to the project {name}; {remedy}")
    volumes = [each.name for each in views.volumes if each.labels.get(PROJECT_LABEL) == name and has_own_files(each)]
    sources, warnings = chosen_sources([*volumes, *(state.container_id for state in containers)], views)
    images = {}
    for state in containers:
        image = views.images.get(state.image_id)
        digests = image.repository_digests if image is not None else ()
        images[(state.config.labels or {}).get(SERVICE_LABEL, state.name)] = min(digests, default=state.image_id)
        for point in state.mounts:
            is_saved = any(is_within(source_of(point, views), source.name) for source in sources)
            if point.type == "bind" and point.rw and not is_saved:
                remedy = f"name a folder in the label {SNAPSHOT_LABEL} of {state.name}; single files cannot be saved"
                warnings.append(f"{point.source} is left out: {remedy}")
            elif is_saved and (volume := views.volumes.get(point.name)) is not None and volume.anonymous:
                problem = "it is saved, but Compose will not find it after an import"
                warnings.append(f"volume {volume.name} ({point.destination} in {state.name}) is anonymous: {problem}")
    return ProjectData(name=name, sources=tuple(source.name for source in sources), images=images), sources, warnings


def _data_of_container(name: str, views: Views) -> list[str]:
    try:
        container = views.containers.find(name)
    except Rejected as error:
        if error.reason is not Reason.NOT_FOUND:
            raise
        hint = f"a folder needs a slash, as in ./{name}, and a project needs --project"
        raise Rejected(Reason.NOT_FOUND, f"no such volume or container: {name}; {hint}") from error
    return [*(point.name for point in container.mounts if point.type == "volume"), *marked_sources(container, views)]
