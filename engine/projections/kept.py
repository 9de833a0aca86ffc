"""The removed objects that `docker undo` knows, oldest first."""

from __future__ import annotations

from engine.aggregates.kept import DECIDER, KeptState
from engine.projections.states import States


class KeptObjects(States[KeptState]):
    """The records by id, with an index of the containers whose files are kept."""

    def __init__(self) -> None:
        super().__init__(DECIDER, KeptState)
        self._containers: dict[str, KeptState] = {}

    @property
    def name(self) -> str:
        return "kept_objects"

    def reset(self) -> None:
        super().reset()
        self._containers.clear()

    def changed(self, key: str, before: KeptState | None, after: KeptState | None) -> None:
        if before is not None and before.removed.container is not None and before.is_intact:
            self._containers.pop(before.removed.key, None)
        if after is not None and after.removed.container is not None and after.is_intact:
            self._containers[after.removed.key] = after

    def of_container(self, container_id: str) -> KeptState | None:
        """Return the record that keeps a container's files."""
        return self._containers.get(container_id)

    def listed(self) -> list[KeptState]:
        return [state for state in self if state.is_listed]
