"""The removed objects that `docker undo` knows, oldest first."""

from typing import override

from engine.aggregates.kept import DECIDER, KeptState, KeptStatus, fixed_networks
from engine.aggregates.network.network import NetworkSettings
from engine.aggregates.values.container.compose import scope_of
from engine.aggregates.values.ids import ChainID, Digest
from engine.projections.states import States
from engine.projections.uses import Uses

Records = dict[str, KeptState]
"""Records by their ids, oldest first."""


class KeptObjects(States[KeptState]):
    """The records by id, with indexes of the intact ones.

    Attributes:
        layers: How many kept images have each layer.
        blobs: How many kept images have each blob.
    """

    def __init__(self) -> None:
        super().__init__(DECIDER, KeptState)
        self._containers: dict[str, KeptState] = {}
        self._scopes: dict[str, Records] = {}
        self._restoring: dict[str, str] = {}
        """The key of each object that is being restored, by the id of its record."""
        self.layers: Uses[ChainID] = Uses()
        self.blobs: Uses[Digest] = Uses()

    @property
    @override
    def name(self) -> str:
        return "kept_objects"

    @override
    def reset(self) -> None:
        super().reset()
        self._containers.clear()
        self._scopes.clear()
        self._restoring.clear()
        self.layers.clear()
        self.blobs.clear()

    @override
    def changed(self, key: str, before: KeptState | None, after: KeptState | None) -> None:
        old, new = (state.held_image if state else None for state in (before, after))
        self.layers.move(old.chain if old else (), new.chain if new else ())
        self.blobs.move(old.blobs if old else (), new.blobs if new else ())
        self._restoring.pop(key, None)
        if after is not None and after.status is KeptStatus.RESTORING:
            self._restoring[key] = after.removed.key
        intact = after if after is not None and after.is_intact else None
        record = intact or before
        if record is None or not record.is_intact:
            return
        removed = record.removed
        if (created := removed.container) is None:
            return
        if intact is None:
            self._containers.pop(removed.key, None)
        else:
            self._containers[removed.key] = intact
        _put(self._scopes, scope_of(created.name, created.config.labels), key, intact)

    def of_scope(self, scope: str) -> Records:
        """Return the containers of `project/NAME` or `container/NAME` whose files are kept."""
        return self._scopes.get(scope, {})

    def fixed_networks(self) -> list[NetworkSettings]:
        """Return the networks that can be restored only with their own subnets, the last removed first."""
        return fixed_networks([record for record in reversed(list(self)) if record.is_intact])

    def of_container(self, container_id: str) -> KeptState | None:
        """Return the record that keeps a container's files."""
        return self._containers.get(container_id)

    def is_restoring(self, container_id: str) -> bool:
        """Return whether an undo has brought a container back, and is not finished with it."""
        return container_id in self._restoring.values()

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
