"""Predicts which volumes `docker undo` could not restore after a removal. Pure."""

from collections.abc import Iterator, Mapping, Sequence

from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.protection import KEEP_LABEL
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.aggregates.volume import VolumeState
from engine.config.disk import limit_bytes
from engine.drivers.interfaces.storage import DiskSpace
from engine.lib.gocompat.units import human_size
from engine.lib.printable import abridged
from engine.planning.claims import is_protected_without
from engine.planning.undo.limits import no_room
from engine.projections.views import Views

NAMES_MAX = 5


def endangered_volumes(views: Views) -> list[VolumeState]:
    """Return the named volumes whose files would be deleted if the volume were removed.

    Protected volumes are left out. So are those whose files are elsewhere (the option `device`), such as on NFS.
    """
    return [
        state
        for state in views.volumes
        if not (state.anonymous or "device" in state.local_options)
        and not is_protected_without(state, filter(None, map(views.containers.get, state.references)))
    ]


def unkept_volume_warnings(
    volumes: Sequence[VolumeState], sizes: Mapping[VolumeName, int], max_size: str, min_free: str, disk: DiskSpace
) -> Iterator[str]:
    """Yield a warning for each reason why some of the volumes would not be kept.

    Args:
        volumes: The volumes to consider.
        sizes: The volumes' sizes on the disk, in bytes.
        max_size: The most that kept files may take, such as `25%`.
        min_free: The free space below which nothing is kept.
        disk: The data root's space.
    """
    local = [state.name for state in volumes if PLUGIN not in state.local_options]
    large = [f"{name} ({human_size(sizes[name])})" for name in local if sizes[name] > limit_bytes(max_size, disk.total)]
    reasons: dict[str, Sequence[str]] = {
        f"kept files may take at most {max_size} of the disk (undo.max-size)": large,
        f"less than {min_free} of the disk is free": local if no_room(min_free, disk) else [],
        "volumes of plugins are not kept": [state.name for state in volumes if PLUGIN in state.local_options],
    }
    for reason, names in reasons.items():
        if names:
            listed = abridged(names, NAMES_MAX)
            yield (
                f"`docker undo` could not restore the volume{'s' if len(names) > 1 else ''} {listed} after a removal: "
                f"{reason}. The label {KEEP_LABEL} prevents a removal."
            )
