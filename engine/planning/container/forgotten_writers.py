"""Finds containers that must not start automatically after the event log is restored from a backup. Pure.

A container that was created after the backup may have changed their data. For example, the backup has a container of an
old database version, and a newer container has since migrated the database's files.

A replacement with another image counts as a writer even without a shared mount, because an application can migrate its
database over the network.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple, override

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.volume.folders import Data, overlap
from engine.planning.snapshot import sources_of
from engine.projections.containers import Containers
from engine.projections.views import Views


class Run(NamedTuple):
    """One run of a container, from a start to its exit.

    Attributes:
        roles: The names by which a replacement of the container is recognised: its own name, and its Compose
            replica, such as `shop/web/1`.
        written: The volumes and folders that it has mounted writable.
    """

    name: str
    roles: tuple[str, ...]
    image_id: str
    written: list[Data]


class RunHistory(Containers):
    """A projection of the containers that also remembers each of their runs, even after a container is removed.

    Attributes:
        runs: By container id and the number of the run.
    """

    def __init__(self, views: Views) -> None:
        super().__init__()
        self._views = views
        self.runs: dict[tuple[str, int], Run] = {}

    @override
    def changed(self, key: str, before: ContainerState | None, after: ContainerState | None) -> None:
        super().changed(key, before, after)
        if after is not None and after.starting:
            written = sources_of(after, self._views, writable=True)
            self.runs[key, after.run] = Run(after.name, after.roles, after.image_id, written)


def overtaken(backup: Views, earlier: RunHistory, present: RunHistory) -> Iterator[tuple[ContainerState, list[str]]]:
    """Yield each container in a backup of the event log whose data newer containers may have changed since.

    Each comes with the names of those newer containers. A container that has kept running since the backup is left out:
    it has been running alongside them, and the restore does not interrupt it.

    Args:
        backup: The projections of the backup.
        earlier: The runs in the backup.
        present: The runs in the log that the backup replaces.
    """
    writers: defaultdict[Data, set[str]] = defaultdict(set)
    successors: defaultdict[str, list[Run]] = defaultdict(list)
    for (container_id, number), run in present.runs.items():
        if (container_id, number) not in earlier.runs and backup.containers.get(container_id) is None:
            for data in run.written:
                writers[data].add(run.name)
            for role in run.roles:
                successors[role].append(run)
    for state in backup.containers:
        now = present.get(state.container_id)
        if now is not None and now.alive and now.run == state.run:
            continue
        mounted = sources_of(state, backup)
        shared = (data for data in writers if any(overlap(data, own) for own in mounted))
        names = {name for data in shared for name in writers[data]}
        names.update(run.name for role in state.roles for run in successors[role] if run.image_id != state.image_id)
        if names:
            yield state, sorted(names)
