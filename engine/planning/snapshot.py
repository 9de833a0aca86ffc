"""Rules for the names of snapshots, and for the volumes and folders that can have them. Pure."""

import posixpath
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from itertools import count

from engine.aggregates.container.state import ContainerState
from engine.aggregates.snapshot import SnapshotState
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import RESTRICTED_NAME, VolumeName
from engine.aggregates.values.labels import ON_REPLACE, SNAPSHOT_LABEL, excluded_paths, included_paths
from engine.aggregates.values.volume.drivers import LOCAL
from engine.aggregates.values.volume.folders import Data, Folder, Volume, is_within, overlap, parse_data
from engine.aggregates.values.volume.secrets import is_bind
from engine.aggregates.volume import NAME_BYTES_MAX, CreateVolume, VolumeState
from engine.lib import shell
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.lib.printable import printable
from engine.planning.transactions import volume_names
from engine.projections.views import Views

FROM_OPTION = "from"
"""The option of the driver `local` that makes a clone."""
_COMPANIONS_MAX = 4


def check_snapshot_label(labels: Mapping[str, str]) -> None:
    """Raise Rejected(INVALID) if a new volume has the label `ishmael.snapshot`, which is meant for services.

    An empty value is accepted, and so is `on-replace`, which volumes had up to version 0.6.
    """
    if (value := labels.get(SNAPSHOT_LABEL, ON_REPLACE)) not in (ON_REPLACE, ""):
        raise Rejected(Reason.INVALID, f'invalid label {SNAPSHOT_LABEL}="{value}": it is for services, not volumes')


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
    """Return two texts about a failed restore of a snapshot: what went wrong, and what the user can do.

    Neither ends with a full stop.
    """
    cause = f"the restore of {state.volume} is incomplete, so no container starts on it: {state.error}"
    again = f"Use `docker snapshot restore` with {state.spec.source} to try again"
    if not state.keep:
        return cause, f"{again}. To keep the {state.data.kind} as it is, remove the snapshot {state.reference}"
    if state.is_in_place:
        return cause, (
            f"{again}, or with {state.reference} for the former data. "
            f"To keep the {state.data.kind} as it is, remove one of the two"
        )
    return cause, (  # A swap can fail before or after the exchange.
        f"{again}. The former data is either in the volume or in {state.reference}. "
        "To keep the volume as it is, remove one of the two snapshots"
    )


def restores(snapshot: SnapshotState, name: str) -> bool:
    """Return whether the restore of a snapshot overwrites a volume, or what is at a path."""
    data = parse_data(name)
    left_out = (Folder(snapshot.volume + path) for path in snapshot.spec.left_out)
    return is_within(data, snapshot.data) and not any(is_within(data, folder) for folder in left_out)


def volume_for(snapshot: SnapshotState, now_ns: int) -> CreateVolume:
    """Return the command with which a restore creates a missing volume."""
    return CreateVolume(
        name=snapshot.volume,
        at=now_ns,
        driver=LOCAL.name,
        options={"size": snapshot.spec.limit} if snapshot.spec.limit else {},
        labels=snapshot.spec.labels,
        anonymous=False,
    )


def normalized(path: str) -> str:
    return "/" + posixpath.normpath(f"/{path}").lstrip("/")


def bound_folder(volume: VolumeState | None) -> str:
    """Return the host folder that a volume of the driver `local` bind-mounts (`o=bind`); "" for other volumes."""
    options = volume.local_options if volume is not None and volume.driver == LOCAL.name else {}
    return normalized(options["device"]) if is_bind(options) else ""


def data_in(source: VolumeState | Folder) -> Data:
    return source if isinstance(source, Folder) else Volume(source.name)


def resolved(data: Data, views: Views) -> Data:
    """Return the canonical form of a volume or folder, so that two names for the same files compare equal.

    A folder gets its normalized path. A local volume that binds a host folder (`o=bind`) becomes that folder. Any other
    volume is returned unchanged.
    """
    if isinstance(data, Folder):
        return Folder(normalized(data.name))
    return Folder(path) if (path := bound_folder(views.volumes.get(data.name))) else data


def source_of(point: MountPoint, views: Views) -> Data | None:
    """Return the volume or host folder behind a container's mount; None for other mounts, such as a tmpfs."""
    if point.type == "bind":
        return Folder(normalized(point.source))
    return resolved(Volume(VolumeName(point.name)), views) if point.type == "volume" and point.name else None


def places_of(container: ContainerState, point: MountPoint, views: Views) -> list[Data]:
    """Like `source_of`, but a path with a symbolic link is followed by the real path that it had at the last start."""
    source = source_of(point, views)
    if not isinstance(source, Folder):
        return [source] if source else []
    resolved_path = container.resolved_binds.get(point.source if point.type == "bind" else source.name)
    if resolved_path is None or resolved_path.real_path == source.name:
        return [source]
    return [source, Folder(resolved_path.real_path)]


def sources_of(container: ContainerState, views: Views, *, writable: bool = False) -> list[Data]:
    """Return the volumes and folders that a container mounts, by all their names (`places_of`)."""
    points = (point for point in container.mounts if point.rw or not writable)
    return [data for point in points for data in places_of(container, point, views)]


def writes_to(container: ContainerState, source: Data, views: Views) -> bool:
    """Return whether a container can write to a volume, or to any part of a folder."""
    return any(overlap(data, source) for data in sources_of(container, views, writable=True))


def mounts_only_above(container: ContainerState, source: Data, views: Views) -> bool:
    """Return whether `source` is a folder, and the container has no writable mount of it or of anything in it.

    The container may still write to it through a parent: a mount of `/srv` reaches `/srv/db`.
    """
    is_folder = isinstance(source, Folder)
    return is_folder and not any(is_within(data, source) for data in sources_of(container, views, writable=True))


def included_folders(container: ContainerState, views: Views) -> list[Folder]:
    """Return the host folders that a snapshot of a container includes.

    A folder may be a huge network share, so it is included only on request. The container must mount it writable, and
    its label `ishmael.snapshot` must name the path of that mount.
    """
    labels = container.config.labels or {}
    paths = set(included_paths(labels)).difference(excluded_paths(labels))
    sources = (source_of(point, views) for point in container.mounts if point.rw and point.destination in paths)
    return [data for data in sources if isinstance(data, Folder)]


def outermost_folders(data: Iterable[Data]) -> list[Folder]:
    """Return the folders among the data, sorted and without those that lie in another one."""
    folders = sorted({item for item in data if isinstance(item, Folder)}, key=lambda folder: folder.name)
    return [folder for folder in folders if not any(is_within(folder, other) for other in folders if other != folder)]


def chosen_sources(names: Collection[str], views: Views) -> tuple[list[VolumeState | Folder], list[str]]:
    """Resolve names of volumes, folders or containers to the volumes and folders that get a snapshot.

    The second result has a warning for each volume that is left out.

    Raises:
        Rejected: A name stands for nothing that can have snapshots.
    """
    chosen: set[Data] = set()
    for given in map(parse_data, names):
        if isinstance(data := resolved(given, views), Folder):
            if not any(data in sources_of(container, views, writable=True) for container in views.containers):
                path = given.name if isinstance(given, Folder) else data.name
                raise Rejected(Reason.INVALID, f"folder {path} cannot have snapshots: no container mounts it writable")
            chosen.add(data)
        elif (volume := views.volumes.get(data.name)) is not None:
            check_own_files(volume)
            chosen.add(data)
        else:
            chosen.update(_data_of_container(data.name, views))
    volumes = list(map(views.volumes.find, sorted(item.name for item in chosen if isinstance(item, Volume))))
    warnings = [no_snapshots_of(v) for v in volumes if not (has_own_files(v) or Folder(bound_folder(v)) in chosen)]
    sources: list[VolumeState | Folder] = [*outermost_folders(chosen), *filter(has_own_files, volumes)]
    if not names:
        raise Rejected(Reason.INVALID, "specify a volume, a folder, or a container that has one")
    if not sources:
        problem = f"there is no volume, and no folder that the label {SNAPSHOT_LABEL} names"
        raise Rejected(Reason.INVALID, "; ".join(warnings) or problem)
    return sources, warnings


def _data_of_container(name: str, views: Views) -> list[Data]:
    try:
        container = views.containers.find(name)
    except Rejected as error:
        if error.reason is not Reason.NOT_FOUND:
            raise
        hint = f"a folder needs a slash, as in ./{name}, and a project needs --project"
        raise Rejected(Reason.NOT_FOUND, f"no such volume or container: {name}; {hint}") from error
    return [*map(Volume, volume_names(container.mounts)), *included_folders(container, views)]


def about_companions(state: ContainerState, file: str, companions: Sequence[str]) -> str:
    """Return why a bound file alone is not a container's data, with the remedy. All paths are those in the container.

    The remedy does not bind the file's own folder, because that may also have the program, which would then never be
    updated.
    """
    paths = sorted(companions)[:_COMPANIONS_MAX]
    copy = shell.command(t'for file in {file} {paths}; do docker cp -a "{state.name}:$file" NEW_FOLDER/; done')
    return printable(
        f"{state.name} also writes {', '.join(paths)}, which only the container has. Bind a folder instead of the "
        f"file: stop {state.name}, make a folder that it can write, and run `{copy}`, which may find only the first "
        "file. Mount that folder at a new path, point the program to the file there, and run `docker compose up -d`"
    )
