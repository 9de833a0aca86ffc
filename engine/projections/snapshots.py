"""Snapshots of volumes, for `docker snapshot`."""

from collections.abc import Collection
from typing import override

from engine.aggregates.snapshot import DECIDER, SnapshotState, SnapshotStatus, no_such_snapshot
from engine.aggregates.values.volume.folders import Data, overlap
from engine.lib.errors import Reason, Rejected
from engine.projections.states import States


class Snapshots(States[SnapshotState]):
    """The snapshots by `VOLUME@NAME`, with an index of those that hold a volume."""

    def __init__(self) -> None:
        super().__init__(DECIDER, SnapshotState)
        self._holding: dict[str, SnapshotState] = {}

    @override
    def reset(self) -> None:
        super().reset()
        self._holding.clear()

    @override
    def changed(self, key: str, before: SnapshotState | None, after: SnapshotState | None) -> None:
        if after is not None and after.held is not None:
            self._holding[key] = after
        else:
            self._holding.pop(key, None)

    def holding(self, data: Collection[Data], *, with_stuck: bool = True) -> SnapshotState | None:
        """Return a snapshot that keeps containers from starting on one of these volumes or folders."""
        states = (state for state in self._holding.values() if with_stuck or not state.is_stuck)
        return next(
            (
                state
                for state in states
                for volume_or_folder in data
                if state.held and overlap(state.held, volume_or_folder)
            ),
            None,
        )

    def stuck(self) -> list[SnapshotState]:
        """Return the failed restores that hold their folders."""
        return [state for state in self._holding.values() if state.is_stuck]

    def ready(self, reference: str) -> SnapshotState | None:
        state = self.get(reference)
        return state if state is not None and state.status is SnapshotStatus.READY else None

    def all_ready(self) -> list[SnapshotState]:
        """Return the complete snapshots by volume, oldest first."""
        ready = (state for state in self if state.status is SnapshotStatus.READY)
        return sorted(ready, key=lambda state: (state.volume, state.taken_at))

    def find(self, reference: str) -> SnapshotState:
        """Find a complete snapshot by `VOLUME@NAME`. Raises Rejected(NOT_FOUND)."""
        if (state := self.ready(reference)) is None:
            if alike := ", ".join(
                snapshot.reference for snapshot in self.all_ready() if snapshot.reference.endswith(reference)
            ):
                raise Rejected(Reason.NOT_FOUND, f"no such snapshot: {reference}; specify one of: {alike}")
            raise no_such_snapshot(reference)
        return state

    def matching(self, reference: str) -> list[SnapshotState]:
        """Like `find`, but `@NAME` finds the snapshots with this name of all volumes."""
        if not reference.startswith("@"):
            return [self.find(reference)]
        if not (states := [state for state in self.all_ready() if state.name == reference[1:]]):
            raise no_such_snapshot(reference)
        return states
