"""What a migration from Docker needs to know from the log."""

from collections.abc import Mapping

import msgspec

from engine.aggregates.system.imports import ImportState, ObjectRef
from engine.planning.snapshot import has_own_files
from engine.projections.views import Views


class ImportStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of an import from Docker, and the current facts that show what has changed here since.

    Attributes:
        runs: The number of starts of each container, by id.
        volumes: The volumes whose files are in the data root, and not on a share or in a plugin.
    """

    recorded: ImportState = ImportState()
    runs: Mapping[str, int] = {}
    volumes: tuple[str, ...] = ()

    @property
    def reserved(self) -> set[ObjectRef]:
        return set(map(ObjectRef.parse, self.recorded.reserved))

    @property
    def added(self) -> set[ObjectRef]:
        return set(map(ObjectRef.parse, self.recorded.added))

    @property
    def left_behind(self) -> set[ObjectRef]:
        return set(map(ObjectRef.parse, self.recorded.left_behind))

    def imported_version(self, ref: ObjectRef) -> str | None:
        """Return the version of a Docker object at its import; "" if that is unknown, None if it was not imported."""
        return self.recorded.imported.get(str(ref))

    def was_started(self, container_id: str) -> bool:
        """Return whether an imported container has been started in this engine since the import.

        The import records how often each container had been started. Without such a record, any start counts.
        """
        return self.runs.get(container_id) != self.recorded.runs.get(container_id, 0)


def import_status(recorded: ImportState, views: Views) -> ImportStatus:
    return ImportStatus(
        recorded=recorded,
        runs={state.container_id: state.run for state in views.containers},
        volumes=tuple(sorted(state.name for state in views.volumes if has_own_files(state))),
    )
