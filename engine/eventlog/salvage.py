"""Reads the undamaged part of a damaged log: all events before the first commit that does not match its hashes.

Owns: the message about the damage, and `ReadOnlyLog`, which replaces the application in an engine that only reads. No
file is changed.
"""

import contextlib
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import quote

import msgspec
import trio
import trio.lowlevel

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.decider import Cause, Command, Decider, Event, Recorded
from engine.aggregates.system.log_format import LogMigrated
from engine.eventlog import chain
from engine.eventlog.archive.segment import Commit, SegmentError, leaf_of
from engine.eventlog.archive.states import LiveStates
from engine.eventlog.archive.store import FOLDER, Archive
from engine.eventlog.codec import EventCodec, LogError, UnknownEventError
from engine.eventlog.derived.folds import Folds
from engine.eventlog.mapper import EventMapper, to_notifications
from engine.eventlog.notifications import PAGE_BYTES, ReadOnlyRecorder
from engine.eventlog.pump import Pump
from engine.eventlog.write.writer import Commits
from engine.lib.errors import DriverError, ErrorKind
from engine.projections.base import Projection
from engine.projections.images import Images
from engine.projections.legacy_images import LegacyImages
from engine.version import LOG_VERSION

_ROWS = (
    "SELECT rowid, originator_id, originator_version, topic, state FROM stored_events"
    " WHERE rowid>=? AND rowid<=? ORDER BY rowid"
)


class Salvaged(msgspec.Struct, frozen=True, kw_only=True):
    """How much of a log could be read.

    Attributes:
        position: The position of the last undamaged event.
        statement: What is damaged, and from where on, for users.
    """

    position: int
    statement: str
    problem: str = ""
    """The error alone; "" if there was none."""


def salvage(
    folder: Path, projections: Sequence[Projection], open_error: str, deciders: Sequence[Decider[Any]] = ALL_DECIDERS
) -> Salvaged:
    """Fold the undamaged events into the projections. Blocking; never raises for damage.

    `open_error` is the message with which the log was refused.
    """
    legacy_images = LegacyImages()
    salvaged = _fold(folder, [view.apply for view in projections] + [legacy_images.apply], open_error, deciders)
    for view in projections:
        if isinstance(view, Images):
            legacy_images.add_to(view)
    return salvaged


def _fold(
    folder: Path, receivers: Sequence[Callable[[Recorded], None]], open_error: str, deciders: Sequence[Decider[Any]]
) -> Salvaged:
    mapper = EventMapper(EventCodec(event for decider in deciders for event in decider.events))
    live_states = LiveStates(deciders)  # Finds events that cannot have followed each other.
    position = 0
    problem = open_error
    try:
        for commit in _commits(folder):
            for notification in to_notifications(commit.rows):
                recorded = mapper.to_domain_event(notification)
                _check_version(recorded.event)
                live_states.take(recorded.stream, recorded.event)
                for receive in receivers:
                    receive(recorded)
            position = commit.last
    except UnknownEventError as error:
        statement = (
            f"a newer version has written to the log in {folder} after position {position}: {error}. Install that "
            "version again, or restore a backup from before the upgrade. Containers keep running"
        )
        return Salvaged(position=position, statement=statement, problem=str(error))
    except (LogError, sqlite3.Error, OSError, LookupError, TypeError, ValueError, AssertionError) as error:
        problem = str(error) or open_error or type(error).__name__
    return Salvaged(
        position=position,
        problem=problem,
        statement=f"the log in {folder} is damaged after position {position}: {problem}. Nothing can be changed "
        "until it is restored or repaired. `replay verify` shows details. Containers keep running",
    )


def _check_version(event: Event) -> None:
    if isinstance(event, LogMigrated) and event.version > LOG_VERSION:
        raise UnknownEventError(f"its format has version {event.version}, and this engine knows {LOG_VERSION}")


def _open_read_only(folder: Path) -> contextlib.closing[sqlite3.Connection]:
    """Open the log's file read-only."""
    address = f"file:{quote(str(folder / 'events.db'))}?mode=ro"
    return contextlib.closing(sqlite3.connect(address, uri=True))


def _commits(folder: Path) -> Iterator[Commit]:
    """Yield undamaged commits in order. Raises at the first damaged one."""
    with _open_read_only(folder) as connection:
        archive = Archive(folder / FOLDER)
        connection.execute("BEGIN")  # an engine may be archiving
        archive.read_manifest(connection)
        yield from _archived_commits(archive)
        chain_hash = archive.chain_hash
        statement = "SELECT first, last, leaves, seal FROM chain WHERE first>? ORDER BY first"
        expected_first = archive.floor + 1
        for first, last, leaves, stored_hash in connection.execute(statement, (archive.floor,)):
            rows = connection.execute(_ROWS, (first, last)).fetchall()
            actual_leaves = b"".join(leaf_of(row) for row in rows)
            chain_hash = chain.next_hash(chain_hash, first, last, actual_leaves)
            if first != expected_first or actual_leaves != leaves or chain_hash != stored_hash:
                raise LogError(f"positions {first} to {last} do not match their recorded hashes")
            yield Commit(first, last, rows, leaves)
            expected_first = last + 1


def _archived_commits(archive: Archive) -> Iterator[Commit]:
    """Yield the commits of whole segments. Only the hash at a segment's end, in the manifest, proves any of them."""
    chain_hash = chain.GENESIS
    for segment in archive.segments:
        file = archive.file(segment)
        commits: list[Commit] = []
        for place in file.index.blocks:
            if place.chain_hash != chain_hash:
                raise SegmentError(f"{file.path} does not continue where the previous segment ends")
            for commit in file.commits(place):
                chain_hash = chain.next_hash(chain_hash, commit.first, commit.last, commit.leaves)
                commits.append(commit)
        if chain_hash != segment.chain_hash:
            raise SegmentError(f"{file.path} does not match its seal")
        yield from commits


class ReadOnlyLog:
    """The `EventLog` of an engine whose log is damaged: reads the undamaged events by position, and refuses commands.

    It has no folds, so every stream looks empty; the API answers from the projections that `salvage` has filled.
    """

    def __init__(self, folder: Path, salvaged: Salvaged) -> None:
        self._statement = salvaged.statement
        self._mapper = EventMapper(EventCodec(event for decider in ALL_DECIDERS for event in decider.events))
        self.commits = Commits()
        self.position = salvaged.position
        self._recorder = ReadOnlyRecorder(folder / "events.db")
        self.archive = self._recorder.archive
        with contextlib.suppress(DriverError):
            self._recorder.load_manifest()
        self.pump = Pump(
            read=lambda after, limit: (),
            folds=Folds({decider.name: decider for decider in ALL_DECIDERS}, {}, capacity=0),
            load=self._load,
            limiter=trio.CapacityLimiter(1),
        )

    def close(self) -> None:
        self._recorder.close()

    async def execute(self, *commands: Command, cause: Cause, check: Callable[[], None] | None = None) -> NoReturn:
        raise self._refusal()

    def read(self, after: int, limit: int) -> list[Recorded]:
        """Like Application.read, up to the last undamaged event. Blocks."""
        try:
            notifications = self._recorder.select_notifications(
                after + 1, limit, stop=self.position, bytes_max=PAGE_BYTES
            )
        except DriverError as error:
            raise self._refusal() from error
        return [self._mapper.to_domain_event(notification) for notification in notifications]

    def history(self, stream: str, after_version: int = 0) -> Iterator[Recorded]:
        return iter(())

    def state[S](self, decider: Decider[S], key: str) -> S:
        return decider.initial(key)

    async def load[S](self, decider: Decider[S], key: str) -> S:
        return decider.initial(key)

    def newest[S](self, decider: Decider[S], key: str) -> S:
        return decider.initial(key)

    def pending[S](self, decider: Decider[S]) -> list[S]:
        return []

    def live(self, decider: Decider[Any]) -> tuple[str, ...]:
        return ()

    async def _load(self, stream: str) -> None:
        await trio.lowlevel.checkpoint()

    def _refusal(self) -> DriverError:
        return DriverError("read or write the log", self._statement, kind=ErrorKind.UNAVAILABLE)
