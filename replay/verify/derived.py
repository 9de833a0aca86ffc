"""Compares derived data with the log: the state snapshots beside segments, and views.db.

The whole log is folded once. The hashes in the log only prove that a snapshot is the file that the engine wrote.
Folding the events again proves that its content is right. The comparison runs only if the log's hash chain is valid.

Derived data that another version of the code wrote is not compared, because this version would not use it.
"""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from engine.aggregates.container.exec import ExecState, ExecStatus
from engine.aggregates.decider import Decider, Recorded
from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.eventlog.archive import states
from engine.eventlog.archive.segment import Row
from engine.eventlog.archive.store import SegmentEntry
from engine.eventlog.codec import EventCodec, LogError, UnknownEventError
from engine.eventlog.derived.catch_up import catch_up
from engine.eventlog.derived.snapshots import LiveStreams, fingerprint_of_view
from engine.eventlog.fingerprint import fingerprint_of
from engine.eventlog.mapper import EventMapper, to_notifications
from engine.projections.base import Projection
from engine.projections.events.feed import EventsFeed
from engine.projections.states import States
from engine.projections.swarm.views import SwarmViews
from engine.projections.views import Views
from replay.log.reader import UNREADABLE, LogReader, open_read_only
from replay.verify.feed import FeedComparison

Find = Callable[[int, str, str], None]
Note = Callable[[str], None]


class SavedView(NamedTuple):
    """A row of views.db: the saved state of one view, which the engine computes from the log to answer queries."""

    name: str
    position: int
    fingerprint: str
    data: bytes


class SavedViews(NamedTuple):
    """The contents of views.db, with the position at which they were last saved."""

    position: int = 0
    views: Sequence[SavedView] = ()


def feed_of(path: Path, saved: SavedViews, stack: contextlib.ExitStack) -> FeedComparison | None:
    """Open views-events.db, the stored messages of `/events` beside the views.db at `path`, for a comparison.

    Return None if the file is missing, or if another version of the code wrote it, because the engine would not use it
    then. Call this before opening the log, so that the file cannot be ahead of the log that is read.
    """
    is_current = any(
        row.name == EventsFeed.name and row.fingerprint == fingerprint_of(EventsFeed) for row in saved.views
    )
    file = path.with_name("views-events.db")
    return FeedComparison(file, stack) if is_current and file.exists() else None


def read_views(path: Path) -> SavedViews:
    """Return the contents of views.db. An unreadable file counts as empty, because the engine would ignore it too.

    Call this before opening the log. A running engine writes the log first, so the views then cannot be ahead of it.
    """
    with contextlib.ExitStack() as stack, contextlib.suppress(*UNREADABLE, OSError, TypeError, ValueError):
        connection = stack.enter_context(contextlib.closing(open_read_only(path, stack)))
        connection.execute("BEGIN")
        head = connection.execute("SELECT position FROM head").fetchone()
        position = int(head[0]) if head is not None else 0
        views = connection.execute("SELECT name, position, fingerprint, data FROM views").fetchall()
        return SavedViews(position=position, views=[SavedView(*row) for row in views])
    return SavedViews()


def check(path: Path, saved: SavedViews, find: Find, note: Note, feed: FeedComparison | None = None) -> None:
    """Replay the log at `path`, and check that the data which the engine has computed from it is correct.

    That data is the state snapshots in the archive, the object states in views.db (`saved`), and the stored messages of
    `/events` (`feed`). Differences are passed to `find`. `note` is told if unknown or deleted events prevent a
    comparison. Blocks for some microseconds per event.
    """
    codec = EventCodec(event for decider in EVERY_DECIDER for event in decider.events)
    try:
        with LogReader(path, codec) as reader:
            _Comparison(reader, codec, find, note, feed).run(saved)
    except UnknownEventError as error:
        note(f"state snapshots and views.db are not compared: {error}")
    except (LogError, AssertionError, LookupError, ValueError) as error:
        find(0, "states", f"the events cannot be replayed, so derived data is not verified: {error}")


class _AllStates:
    """States of all existing objects, like catching_up.OfStates; the order of the streams does not matter here."""

    name = "all-states"
    kinds: frozenset[str] = frozenset()

    def __init__(self) -> None:
        self.deciders: Mapping[str, Decider[Any]] = {decider.name: decider for decider in EVERY_DECIDER}
        self.states: dict[str, dict[str, Any]] = {kind: {} for kind in self.deciders}

    def before(self, stream: str) -> Any:
        kind, _, key = stream.partition(":")
        state = self.states[kind].get(key)
        return self.deciders[kind].initial(key) if state is None else state

    def settle(self, stream: str, state: Any) -> None:
        kind, _, key = stream.partition(":")
        if state is None:
            self.states[kind].pop(key, None)
        else:
            self.states[kind][key] = state

    def apply(self, recorded: Recorded) -> None:
        raise NotImplementedError("it receives only states")

    def dump(self) -> object:
        return self.states

    def restore(self, dumped: bytes) -> None:
        raise NotImplementedError

    def reset(self) -> None:
        self.states = {kind: {} for kind in self.deciders}


class _Comparison:
    def __init__(
        self, reader: LogReader, codec: EventCodec, find: Find, note: Note, feed: FeedComparison | None
    ) -> None:
        self._feed = feed
        self._reader = reader
        self._codec = codec
        self._find = find
        self._note = note
        self._all_states = _AllStates()
        self._position = 0
        self._fingerprints = {decider.name: fingerprint_of(decider) for decider in EVERY_DECIDER}

    def run(self, saved: SavedViews) -> None:
        archive = self._reader.archive
        for segment in archive.segments:
            if saved.position < segment.last and saved.position > self._position:
                self._compare_views(saved)
            self._advance(segment.last)
            self._compare_snapshot(segment)
        if saved.position >= self._position:
            self._compare_views(saved)
        if self._feed is not None:
            self._advance(self._reader.head)
            self._feed.finish()
            if self._feed.mismatch is not None:
                self._find(self._feed.mismatch[0], "views", self._feed.mismatch[1])
            elif self._feed.gap:
                self._note(f"views-events.db is compared up to @{self._feed.gap}, where retention has removed events")

    def _advance(self, position: int) -> None:
        """Fold up to a position."""

        def batches(_after: int) -> Iterator[Sequence[Row]]:
            rows: list[Row] = []
            for row in self._reader.rows(after=self._position, upto=position):
                rows.append(row)
                if len(rows) == 4096:
                    yield seen(rows)
                    rows = []
            yield seen(rows)

        def seen(rows: list[Row]) -> list[Row]:
            if self._feed is not None:
                self._feed.see(rows)
            return rows

        followers: list[tuple[Projection, int]] = [(self._all_states, 0)]
        if self._feed is not None:
            followers.append((self._feed, 0))
        catch_up(followers, EventMapper(self._codec), lambda after: map(to_notifications, batches(after)))
        self._position = position

    def _compare_snapshot(self, segment: SegmentEntry) -> None:
        archive = self._reader.archive
        if not segment.states or not archive.recorded or not (archive.folder / segment.states_name).exists():
            return
        snapshot = states.read(archive, segment)
        if snapshot is None:
            self._find(segment.last, "states", f"archive/{segment.states_name} is not what the log has recorded")
            return
        for kind, saved_states in snapshot.states.items():
            if snapshot.fingerprints.get(kind) == self._fingerprints.get(kind):
                self._compare(kind, dict(saved_states), "states", f"archive/{segment.states_name}")

    def _compare(
        self, kind: str, saved_states: Mapping[str, msgspec.Raw | bytes], finding_kind: str, origin: str
    ) -> None:
        """Compare all states of an aggregate's existing objects."""
        decoder = msgspec.msgpack.Decoder(type(self._all_states.deciders[kind].initial("")))
        actual = self._all_states.states[kind]
        for key in saved_states.keys() | actual.keys():
            try:
                saved_state = decoder.decode(saved_states[key]) if key in saved_states else None
            except msgspec.MsgspecError:
                saved_state = None
            if key not in actual and self._may_have_been_thinned(saved_state):
                continue
            if saved_state != actual.get(key):
                self._find(self._position, finding_kind, f"{origin} differs from the log in {kind} {key}")
                return

    def _may_have_been_thinned(self, state: object) -> bool:
        """Whether retention may have removed the events of an object that still exists: an exec that has exited."""
        has_exited = isinstance(state, ExecState) and state.status is ExecStatus.EXITED
        return has_exited and self._reader.archive.is_thinned_after(0)

    def _compare_views(self, saved: SavedViews) -> None:
        if self._reader.archive.is_thinned_after(saved.position):
            self._note(f"views.db is not compared: retention has removed events around its position @{saved.position}")
            return
        self._advance(saved.position)
        views = SwarmViews.empty() if self._reader.is_of_cluster else Views.empty(EventsFeed())
        projections = (*views.all(), *map(LiveStreams, EVERY_DECIDER))
        views_by_name = {view.name: view for view in projections if isinstance(view, States)}
        for row in saved.views:
            view = views_by_name.get(row.name)
            if view is None or row.position != saved.position or row.fingerprint != fingerprint_of_view(view):
                continue
            (kind,) = view.kinds
            with contextlib.suppress(msgspec.MsgspecError):  # unreadable data would not be used
                data = msgspec.msgpack.decode(row.data, type=list[tuple[str, msgspec.Raw]])
                self._compare(kind, dict(data), "views", f"views.db ({row.name})")
