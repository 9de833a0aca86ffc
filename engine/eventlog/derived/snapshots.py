"""Saves derived state in views.db, and restores it at the next start.

Owns: the list of projections (with one of its own for each aggregate that has no projection of states), and the
check that views.db belongs to this log and this code.
Does not know: commands, commits, when snapshots are due (the application decides).
"""

import logging
import sqlite3
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, override

import msgspec

from engine.aggregates.decider import Decider
from engine.aggregates.system import segment
from engine.eventlog.archive.states import snapshots_before
from engine.eventlog.archive.store import Archive
from engine.eventlog.codec import LogError
from engine.eventlog.derived.catch_up import Batches, catch_up
from engine.eventlog.derived.view_store import ChainHashAt, Head, SavedState, ViewStore, restore
from engine.eventlog.fingerprint import fingerprint_of
from engine.eventlog.mapper import EventMapper
from engine.projections.base import Projection
from engine.projections.states import States

_LOGGER = logging.getLogger("ishmael.log")


class LiveStreams(States[Any]):
    """The states of an aggregate's streams that have begun and not ended, if no other projection has them."""

    def __init__(self, decider: Decider[Any]) -> None:
        super().__init__(decider, type(decider.initial("")))

    @property
    @override
    def name(self) -> str:
        return f"live-{self._decider.name}"


def fingerprint_of_view(projection: Projection) -> str:
    """Return the fingerprint of the code that makes a projection."""
    # The module of LiveStreams does not import the aggregate that it folds.
    deciders = projection.deciders.values() if isinstance(projection, LiveStreams) else ()
    return "-".join((fingerprint_of(type(projection)), *map(fingerprint_of, deciders)))


class DerivedState:
    """The projections, as views.db saves them.

    `open`, `save` and `close` block; `take` runs on the event loop.

    Attributes:
        projections: The given ones, and those that were added so that every live stream is in one.
        live: The projection with the live streams of each aggregate.
    """

    def __init__(
        self, path: Path, *, deciders: Mapping[str, Decider[object]], projections: Sequence[Projection]
    ) -> None:
        self._views = ViewStore(path)
        self._deciders = deciders
        self.live = {kind: view for view in projections if isinstance(view, States) for kind in view.kinds}
        # The streams of segments are never live.
        added = {kind: LiveStreams(deciders[kind]) for kind in deciders if kind not in (*self.live, segment.KIND)}
        self.live.update(added)
        self.projections = (*projections, *added.values())
        self._fingerprints = {projection.name: fingerprint_of_view(projection) for projection in self.projections}
        self.position = 0
        """The position of the last snapshots; after `open`, the lowest position of a restored projection."""
        self.restored: dict[str, int] = {}
        """The position at which each projection was restored at this start; 0 if it was folded from the beginning."""

    def open(
        self,
        archive: Archive,
        *,
        head: int,
        mapper: EventMapper,
        batches: Batches,
        chain_hash_at: ChainHashAt,
    ) -> None:
        """Bring all projections to the end of the log."""
        self._views.open()
        saved_head = self._views.head()
        if saved_head is not None and head == 0 < saved_head.position:
            # An empty file is valid. Without this check, a new log would start while objects of the lost one still
            # exist.
            raise LogError(
                f"it is empty, and views.db has seen position {saved_head.position} of it"
                " (delete views.db to start with an empty log)"
            )
        if saved_head is not None and chain_hash_at(saved_head.position) != saved_head.chain_hash:
            _LOGGER.error(
                "views.db belongs to position %d of another log, this one ends at %d: the log was replaced or "
                "lost its last events; all projections are rebuilt",
                saved_head.position,
                head,
            )
            self._views.clear()
        self.restored = restore(
            self.projections,
            self._views,
            fingerprints=self._fingerprints,
            chain_hash_at=lambda at: None if archive.is_thinned_after(at) else chain_hash_at(at),
        )
        self._restore_from(archive)
        catch_up([(projection, self.restored[projection.name]) for projection in self.projections], mapper, batches)
        self.position = min(self.restored.values())

    def _restore_from(self, archive: Archive) -> None:
        """Restore projections without a snapshot from the archive's state snapshots."""
        unrestored = [view for view in self.live.values() if not self.restored[view.name]]
        kinds = frozenset[str]().union(*(view.kinds for view in unrestored))
        if not kinds or not archive.segments:
            return
        snapshots = snapshots_before(archive, [self._deciders[kind] for kind in kinds], archive.floor)
        for view in unrestored:
            view_snapshots = {kind: snapshots[kind] for kind in view.kinds if kind in snapshots}
            positions = {snapshot.position for snapshot in view_snapshots.values()}
            if view_snapshots.keys() == view.kinds and len(positions) == 1:
                states = {kind: snapshot.states for kind, snapshot in view_snapshots.items()}
                try:
                    view.restore(msgspec.msgpack.encode(view.dump_of(states)))
                    self.restored[view.name] = positions.pop()
                except msgspec.MsgspecError, LookupError, ValueError:
                    view.reset()

    def close(self) -> None:
        self._views.close()

    def take(self, position: int) -> dict[str, SavedState]:
        """Return the current state of each projection, to be saved in another thread. Call it between two commits."""
        self.position = position
        return {view.name: SavedState(self._fingerprints[view.name], view.dump()) for view in self.projections}

    def save(self, head: Head, views: Mapping[str, SavedState]) -> None:
        """Write the snapshots. If that fails, only the next start takes longer."""
        try:
            self._views.save(head, views)
        except sqlite3.Error as error:
            _LOGGER.warning("cannot save a checkpoint, the next start takes longer: %s", error)
