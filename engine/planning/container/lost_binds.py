"""Decides whether a start by the restart policy waits, because a bind lacks what it had at the last start. Pure.

After a boot without a disk, its mount point is an empty folder, and Docker creates whatever is missing below it. A
database would then start without its rows, and take new ones.
"""

from collections.abc import Collection, Iterator

from engine.aggregates.container.restart import has_policy
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.volume.folders import TEMPORARY_FOLDER, Folder, is_within
from engine.aggregates.values.volume.resolved_path import Content, ResolvedPath
from engine.lib.errors import Reason, ResourceUnavailableError

_EMPTIED_BY_A_BOOT = (TEMPORARY_FOLDER, Folder("/run"))


class LostBindError(ResourceUnavailableError):
    """The source of a bind lacks its former content, which may come back."""

    def __init__(self, source: str, message: str) -> None:
        super().__init__(Reason.CONFLICT, message)
        self.source = source


def awaited_binds(state: ContainerState) -> dict[str, ResolvedPath]:
    """Return the sources that the start in progress must find as the last one did. A start by hand needs none."""
    if not state.by_policy or state.is_brought_forward or not has_policy(state.host.restart_policy):
        return {}
    return _lasting_binds(state)


def _lasting_binds(state: ContainerState) -> dict[str, ResolvedPath]:
    return {
        source: earlier
        for source, earlier in state.resolved_binds.items()
        if not any(is_within(Folder(earlier.real_path), folder) for folder in _EMPTIED_BY_A_BOOT)
    }


def check_bind(source: str, earlier: ResolvedPath, now: ResolvedPath, content: Content) -> None:
    """Raise LostBindError if a source is missing, has lost its mount, or is empty and on another mount than before.

    Files below a bare mount point prove nothing: an earlier start without the disk may have left them.
    """
    is_on_other_mount = earlier.mount_point not in ("", now.mount_point)
    disk = f", when it was on the mount {earlier.mount_point}" if is_on_other_mount else ""
    if content is Content.MISSING or (content is Content.MISSING_FROM_MEMORY and is_on_other_mount):
        raise LostBindError(source, f"{source} is missing, but was there at the last start{disk}")
    if content is Content.EMPTY and is_on_other_mount:
        raise LostBindError(source, f"{source} is empty, and on another file system than at the last start{disk}")
    if is_on_other_mount and now.real_path == earlier.real_path and _is_below(earlier.mount_point, now.mount_point):
        raise LostBindError(source, f"{source} is on another file system than at the last start{disk}")


def unrecorded_mounts(state: ContainerState, mount_points: Collection[str]) -> dict[str, str]:
    """Return the mount point of each bind's source for which the container's start has recorded none."""
    sources = {source: earlier for source, earlier in state.resolved_binds.items() if not earlier.mount_point}
    return {source: point for source in sources if (point := _mount_of(sources[source], mount_points))}


def hidden_binds(state: ContainerState, mount_points: Collection[str]) -> Iterator[tuple[str, str]]:
    """Yield each source of a running container that a later mount hides from the host, with that mount's point."""
    following = {point.source for point in state.mounts if point.propagation.endswith(("shared", "slave"))}
    for source, earlier in _lasting_binds(state).items():
        point = _mount_of(earlier, mount_points)
        if earlier.mount_point and source not in following and _is_below(point, earlier.mount_point):
            yield source, point


def _mount_of(path: ResolvedPath, mount_points: Collection[str]) -> str:
    above = (point for point in mount_points if is_within(Folder(path.real_path), Folder(point)))
    return max(above, key=len, default="")


def _is_below(inner: str, outer: str) -> bool:
    return inner not in ("", outer) and is_within(Folder(inner), Folder(outer))
