"""Finds the containers of a backup whose data was written by containers that the backup does not know. Pure.

Such a container may be an older version of a database, which must not start by itself on migrated files.
"""

from __future__ import annotations

from collections.abc import Iterator

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.volume.folders import Data, overlap
from engine.planning.snapshot import sources_of
from engine.projections.containers import Containers
from engine.projections.views import Views


class RunHistory(Containers):
    """Also remembers every run in the log, including those of removed containers.

    Attributes:
        runs: By container id and run, if it has writable mounts, its name and their data.
    """

    def __init__(self, views: Views) -> None:
        super().__init__()
        self._views = views
        self.runs: dict[tuple[str, int], tuple[str, list[Data]]] = {}

    def changed(self, key: str, before: ContainerState | None, after: ContainerState | None) -> None:
        super().changed(key, before, after)
        if after is not None and after.starting and (written := sources_of(after, self._views, writable=True)):
            self.runs[key, after.run] = after.name, written


def overtaken(backup: Views, earlier: RunHistory, present: RunHistory) -> Iterator[tuple[ContainerState, list[str]]]:
    """Yield each such container of the backup, with the names of those writers.

    One that still runs as in the backup is left out: it has run beside them, and the restore does not interrupt it.

    Args:
        backup: The projections of the backup.
        earlier: The runs in the backup.
        present: The runs in the log that the backup replaces.
    """
    writers: dict[Data, set[str]] = {}
    for (container_id, run), (name, written) in present.runs.items():
        if (container_id, run) not in earlier.runs and backup.containers.get(container_id) is None:
            for data in written:
                writers.setdefault(data, set()).add(name)
    for state in backup.containers:
        now = present.get(state.container_id)
        if now is not None and now.alive and now.run == state.run:
            continue
        mounted = sources_of(state, backup)
        shared = (data for data in writers if any(overlap(data, own) for own in mounted))
        if names := sorted({name for data in shared for name in writers[data]}):
            yield state, names
