"""Finds bind mounts that a container has redirected with a symbolic link. Pure.

A container that mounts `/srv/data` can replace `/srv/data/media` by a link to any folder of the host. The next start of
a container that binds `/srv/data/media` would then mount that folder. So each start records where its binds have led,
and the next one is compared with that.
"""

import posixpath
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.state import ContainerState
from engine.aggregates.upgrade import Upgrade
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.volume.folders import Folder, is_within
from engine.aggregates.values.volume.resolved_path import ResolvedPath, Symlink
from engine.lib.printable import printable
from engine.planning.snapshot import bound_folder
from engine.projections.views import Views


class Writer(NamedTuple):
    """A container, by its name, and the real paths of the host to which it can write."""

    name: str
    folders: Collection[str]

    def can_write(self, path: str) -> bool:
        return any(is_within(Folder(path), Folder(folder)) for folder in self.folders)


class Redirect(NamedTuple):
    """A link that leads a bind's source out of the folders of a container that could have made the link."""

    source: str
    earlier_path: str
    link: Symlink
    writer: str

    @property
    def message(self) -> str:
        return printable(
            f"the bind source {self.source} no longer leads to {self.earlier_path}: {self.link.path} is now a link to "
            f"{self.link.target}, and container {self.writer} could have made it. Remove the link. If you have made it "
            "yourself, recreate the container to accept the link"
        )


def find_redirect(
    source: str, now: ResolvedPath, earlier: ResolvedPath | None, writers: Iterable[Writer]
) -> Redirect | None:
    """Return the link through which a container may have redirected a bind, or None.

    That is a new link that lies where a container can write, and leads to where that container cannot write.

    Args:
        source: The bind's source, from `bind_source`.
        now: Where it leads now.
        earlier: Where it has led before, from `last_resolved`. With None, all links are accepted.
        writers: From `writers_of_host`. They are read only if the source leads elsewhere than before.
    """
    if earlier is None or now.real_path == earlier.real_path:
        return None
    found = escaping_link([link for link in now.links if link not in earlier.links], writers)
    return Redirect(source, earlier.real_path, *found) if found else None


def escaping_link(links: Sequence[Symlink], writers: Iterable[Writer]) -> tuple[Symlink, str] | None:
    """Return a link that lies in a folder which a container can write, and leads out, with that container's name."""
    if not links:
        return None
    for writer in writers:
        for link in links:
            if writer.can_write(posixpath.dirname(link.path)) and not writer.can_write(link.target):
                return link, writer.name
    return None


def doubt_about(links: Mapping[str, str], views: Views) -> str:
    """Return why a container may have chosen where a path leads, as a clause; or "".

    `links` has the target of each symbolic link on the way, by the link's path.
    """
    escape = escaping_link([Symlink(*link) for link in links.items()], writers_of_host(views))
    return printable(f"container {escape[1]} could have made the link {escape[0].path}") if escape else ""


def bind_source(point: MountPoint, views: Views) -> str:
    """Return the path of the host that a mount binds, also through a volume with `o=bind`; "" for other mounts."""
    if point.type == "volume":
        return bound_folder(views.volumes.get(point.name))
    return point.source if point.type == "bind" and not point.is_task_file else ""


def last_resolved(state: ContainerState, source: str, views: Views) -> ResolvedPath | None:
    """Return where a bind's source has led at the container's last start; None if that is not known.

    A container that an upgrade has created continues the one that it replaces. Otherwise the old release could swap a
    link just before it is stopped. If that one lacks the source, the last started of the project's others counts.
    If none has it, as after the prune of a job, the timer's upgrade accepts no link, because nobody has looked.
    """
    if source in state.resolved_binds:
        return state.resolved_binds[source]
    if (upgrade := _creating_upgrade(state, views)) is None:
        return None
    before = filter(None, (_with_removed(member.container_id, views) for member in upgrade.members))
    candidates = [earlier for earlier in before if source in earlier.resolved_binds]
    if not candidates:
        return ResolvedPath(source) if upgrade.is_repeated else None
    replaced = max(candidates, key=lambda earlier: (earlier.role == state.role, earlier.started_at))
    return replaced.resolved_binds[source]


def writers_of_host(views: Views) -> Iterator[Writer]:
    """Yield each container that has run, here or before its backup.

    Removed ones count as long as they can be restored."""
    removed = (_with_removed(ContainerID(record.removed.key), views) for record in views.kept)
    for state in (*views.containers, *filter(None, removed)):
        if state.has_been_started or state.is_from_backup:
            yield Writer(state.name, list(_writable_paths(state, views)))


def writable_folders(views: Views) -> list[str]:
    return sorted({folder for writer in writers_of_host(views) for folder in writer.folders})


def _writable_paths(state: ContainerState, views: Views) -> Iterator[str]:
    for point in state.mounts:
        if point.rw and point.type in ("bind", "volume"):
            source = bind_source(point, views) or point.source
            yield state.resolved_binds.get(source, ResolvedPath(source)).real_path


def _creating_upgrade(state: ContainerState, views: Views) -> Upgrade | None:
    """Return the open or the last upgrade of a container's project, if that has created the container."""
    upgrades = views.upgrades.get(state.project)
    if upgrades is None:
        return None
    upgrade = upgrades.open
    if upgrade is None and upgrades.kept and state.container_id in upgrades.container_ids:
        upgrade = upgrades.kept[-1]
    if upgrade is None or any(member.container_id == state.container_id for member in upgrade.members):
        return None
    return upgrade


def _with_removed(container_id: ContainerID, views: Views) -> ContainerState | None:
    """Return a container's state, which is rebuilt from its undo record if it was removed."""
    record = views.kept.of_container(container_id)
    if record is None or record.removed.container is None:
        return views.containers.get(container_id)
    return views.containers.get(container_id) or CONTAINER.evolve(
        CONTAINER.initial(container_id), record.removed.container
    )
