"""The removed objects that `docker undo` knows, oldest first."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from engine.aggregates.deployment import role_of, scope_of
from engine.aggregates.kept import DECIDER, KeptState
from engine.projections.states import States

Records = dict[str, KeptState]
"""Records by their ids, oldest first."""


class KeptObjects(States[KeptState]):
    """The records by id, with indexes of the intact ones."""

    def __init__(self) -> None:
        super().__init__(DECIDER, KeptState)
        self._containers: dict[str, KeptState] = {}
        self._scopes: dict[str, dict[str, Records]] = {}
        self._networks: dict[str, Records] = {}

    @property
    def name(self) -> str:
        return "kept_objects"

    def reset(self) -> None:
        super().reset()
        self._containers.clear()
        self._scopes.clear()
        self._networks.clear()

    def changed(self, key: str, before: KeptState | None, after: KeptState | None) -> None:
        intact = after if after is not None and after.is_intact else None
        record = intact or before
        if record is None or not record.is_intact:
            return
        removed = record.removed
        if removed.network is not None:
            _put(self._networks, removed.name, key, intact)
        if (created := removed.container) is None:
            return
        if intact is None:
            self._containers.pop(removed.key, None)
        else:
            self._containers[removed.key] = intact
        if created.earlier is not None and created.earlier.started_at:
            scope = scope_of(created)
            _put(self._scopes.setdefault(scope, {}), role_of(created.name, created.config.labels), key, intact)
            if not self._scopes[scope]:
                del self._scopes[scope]

    def of_scope(self, scope: str) -> Mapping[str, Records]:
        """Return the containers of a deployment's scope that have run and whose files are kept, by their roles."""
        return self._scopes.get(scope, {})

    def networks_named(self, name: str) -> Iterator[KeptState]:
        """Iterate over the networks with a name that can be restored, the last removed first."""
        return reversed(self._networks.get(name, {}).values())

    def of_container(self, container_id: str) -> KeptState | None:
        """Return the record that keeps a container's files."""
        return self._containers.get(container_id)

    def listed(self) -> list[KeptState]:
        return [state for state in self if state.is_listed]


def _put(index: dict[str, Records], name: str, kept_id: str, record: KeptState | None) -> None:
    """Add or update a record under a name, or with None remove it."""
    records = index.setdefault(name, {})
    if record is None:
        records.pop(kept_id, None)
    else:
        records[kept_id] = record
    if not records:
        del index[name]
