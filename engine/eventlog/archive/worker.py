"""Writes segments from rows of events.db, and thins existing ones.

Runs as a separate program (`python -m engine.eventlog.archive.worker`), because half a second of hashing and
compressing would block the engine's event loop. It never writes to events.db; archiver.py decides when it runs and adds
the finished file to the manifest.
"""

import argparse
import contextlib
import hashlib
import os
import sqlite3
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import quote

import msgspec

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.decider import Decider
from engine.eventlog.archive import states
from engine.eventlog.archive.retention import Level, removable_positions, without
from engine.eventlog.archive.segment import Commit, SegmentError, encode, leaf_of
from engine.eventlog.archive.store import FOLDER, Archive, SegmentEntry
from engine.eventlog.codec import LogError
from engine.eventlog.sqlite import position_when_full
from engine.lib.concurrency.lifeline import die_with_engine

Deciders = Sequence[Decider[Any]]
WorkerResult = SegmentEntry | list[SegmentEntry] | None
"""The program's result: one segment, or all segments whose state snapshots were written again."""
SEGMENT_BYTES = 32 << 20
"""The events of a segment are in memory while it is written."""


def archive_next(log: Path, events: int, deciders: Deciders = ALL_DECIDERS) -> SegmentEntry | None:
    """Write the next segment, with about this many events, or fewer if they have SEGMENT_BYTES.

    It has only whole commits, and never the newest one.

    Returns:
        The segment; None if there are not enough events.

    Raises:
        SegmentError: The rows are not what the chain recorded.
        OSError, sqlite3.Error: A file cannot be read or written.
    """
    with opened(log) as connection:
        archive = _archive(log, connection)
        commits = list(next_commits(connection, archive.floor, events, SEGMENT_BYTES))
    if not commits:
        return None
    segment = write_segment(archive, commits, archive.chain_hash, Level.EVERYTHING)
    with contextlib.suppress(OSError):
        live_states = states.live_states_at(archive, deciders, archive.floor)
        live_states.fold(row for commit in commits for row in commit.rows)
        segment = states.save(live_states, segment, archive.folder, deciders)
    return segment


def restate(log: Path, deciders: Deciders = ALL_DECIDERS) -> list[SegmentEntry]:
    """Rewrite the state snapshots with the current code, and return the segments that have one.

    Raises:
        LogError: A segment is damaged.
        OSError: A snapshot cannot be written.
    """
    with opened(log) as connection:
        archive = _archive(log, connection)
    superfluous = frozenset(states.superfluous(archive.segments))
    live_states = states.LiveStates(deciders)
    updated = []
    for segment in archive.segments:
        live_states.fold(archive.rows(segment.first, segment.last))
        if segment not in superfluous:
            updated.append(states.save(live_states, segment, archive.folder, deciders))
    return updated


def thin(log: Path, first: int, level: Level, deciders: Deciders = ALL_DECIDERS) -> SegmentEntry:
    """Rewrite the segment that begins at `first` without the events that a level removes.

    Raises like `archive_next`.
    """
    with opened(log) as connection:
        archive = _archive(log, connection)
    segment = next(segment for segment in archive.segments if segment.first == first)
    file = archive.file(segment)
    commits = [commit for place in file.index.blocks for commit in file.commits(place)]
    rows = [row for commit in commits for row in commit.rows]
    live_states = states.live_states_at(archive, deciders, first - 1)
    removed = removable_positions(rows, deciders, level, live_states.states)
    thinned = write_segment(archive, without(commits, removed), file.index.blocks[0].chain_hash, level)
    if thinned.chain_hash != segment.chain_hash:
        raise SegmentError(f"{file.path} does not match its seal, and is left unchanged")
    # The old snapshot has the removed execs, and would keep them for ever once their last events are removed too.
    if segment in states.superfluous(archive.segments):
        return thinned
    live_states.fold(row for row in rows if row[0] not in removed)
    return states.save(live_states, thinned, archive.folder, deciders)


def write_segment(archive: Archive, commits: Iterable[Commit], chain_hash: bytes, level: Level) -> SegmentEntry:
    """Write the file and make it and its folder durable."""
    data, index = encode(commits, chain_hash)
    segment = SegmentEntry(
        first=index.first,
        last=index.last,
        events=index.events,
        size=len(data),
        chain_hash=index.chain_hash,
        digest=hashlib.sha256(data).digest(),
        thinned=level,
    )
    archive.folder.mkdir(mode=0o700, exist_ok=True)
    temporary = archive.folder / f"{segment.name}.new"
    fd = os.open(temporary, os.O_CREAT | os.O_TRUNC | os.O_WRONLY | os.O_CLOEXEC, 0o600)
    with os.fdopen(fd, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, archive.path(segment))
    for folder in (archive.folder, archive.folder.parent):
        directory = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)
    return segment


def next_commits(connection: sqlite3.Connection, floor: int, events: int, bytes_max: int) -> Iterator[Commit]:
    """Yield the commits after the archive's end, with at least this many events in all; none if there are fewer.

    Fewer events suffice if they have `bytes_max` bytes.

    Raises:
        SegmentError: A commit does not match its leaves. Damaged rows must not be archived.
    """
    events = min(events, position_when_full(connection, floor + 1, events, bytes_max) - floor)
    newest = connection.execute("SELECT MAX(first) FROM chain").fetchone()[0] or 0
    statement = "SELECT first, last, leaves FROM chain WHERE first>? AND first<? ORDER BY first"
    spans: list[tuple[int, int, bytes]] = []
    for first, last, leaves in connection.execute(statement, (floor, newest)):
        spans.append((first, last, leaves))
        if last - floor >= events:
            break
    if not spans or spans[-1][1] - floor < events:
        return
    statement = (
        "SELECT rowid, originator_id, originator_version, topic, state FROM stored_events"
        " WHERE rowid>? AND rowid<=? ORDER BY rowid"
    )
    rows = connection.execute(statement, (floor, spans[-1][1])).fetchall()
    for first, last, leaves in spans:
        commit_rows = rows[first - floor - 1 : last - floor]
        if b"".join(leaf_of(row) for row in commit_rows) != leaves:
            raise SegmentError(f"positions {first} to {last} do not match their recorded hashes: they are not sealed")
        yield Commit(first, last, commit_rows, leaves)


def _archive(log: Path, connection: sqlite3.Connection) -> Archive:
    archive = Archive(log.parent / FOLDER)
    archive.read_manifest(connection)
    return archive


@contextlib.contextmanager
def opened(log: Path) -> Iterator[sqlite3.Connection]:
    """Open a log's file read-only, in one transaction."""
    connection = sqlite3.connect(f"file:{quote(str(log))}?mode=ro", uri=True)
    try:
        connection.execute("BEGIN")
        yield connection
    finally:
        connection.close()


def main() -> int:
    """Write the manifest's new entries as JSON to standard output."""
    parser = argparse.ArgumentParser(prog="engine.eventlog.archive.worker")
    parser.add_argument("log", type=Path)
    job = parser.add_mutually_exclusive_group(required=True)
    job.add_argument("--events", type=int, help="write a segment of this many events")
    job.add_argument("--thin", type=int, help="thin the segment with this first position")
    job.add_argument("--states", action="store_true", help="write the state snapshots again")
    parser.add_argument(
        "--level",
        type=int,
        default=0,
        help="what --thin removes: 1 low-retention events, 2 also removed objects",
    )
    parser.add_argument("--lifeline", type=int, help="die when the pipe with this descriptor is closed")
    arguments = parser.parse_args()
    if arguments.lifeline is not None:
        die_with_engine(arguments.lifeline)
    os.nice(10)
    try:
        result: WorkerResult = None
        if arguments.states:
            result = restate(arguments.log)
        elif arguments.thin:
            result = thin(arguments.log, arguments.thin, Level(arguments.level))
        else:
            result = archive_next(arguments.log, arguments.events)
    except (LogError, OSError, sqlite3.Error) as error:
        sys.stderr.write(f"{error}\n")
        return 1
    sys.stdout.buffer.write(msgspec.json.encode(result))
    return 0


if __name__ == "__main__":
    sys.exit(main())
