"""The segment files of a cluster's log: written from this manager's rows, or taken from another manager. Blocking.

Owns the checks of a foreign file. Nothing in it is trusted: the seals are computed again from the events' bytes.
Managers need not cut their logs at the same positions, so a file may have to be trimmed to fit.
Does not know: when a segment is due, who has one, the manifest (snapshots.py, storage.py).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from engine.eventlog import chain
from engine.eventlog.archive import worker
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.segment import Commit, SegmentError, SegmentFile
from engine.eventlog.archive.store import Archive, SegmentEntry

SEGMENT_BYTES = 8 << 20
"""A segment ends with the commit that gives it this many bytes of events, because it is made in memory."""
FOREIGN_BYTES_MAX = 128 << 20
"""The limit for the file of another manager, and for the events in it."""
_SIZES = "SELECT rowid, length(state) FROM stored_events WHERE rowid>? AND rowid<=? ORDER BY rowid"


class DivergedError(SegmentError):
    """The file is intact, but its history is not the expected one."""


def archive_events(archive: Archive, upto: int) -> SegmentEntry:
    """Write the segment that follows the archive, up to the commit with the position `upto` at most. A later commit
    must exist. Raises SegmentError for damaged rows, OSError, sqlite3.Error."""
    with worker.opened(archive.folder.with_name("events.db")) as connection:
        size = 0
        for position, length in connection.execute(_SIZES, (archive.floor, upto)):
            size += length
            if size >= SEGMENT_BYTES:
                upto = position
                break
        commits = list(worker.next_commits(connection, archive.floor, upto - archive.floor))
    if not commits:
        raise SegmentError(f"the chain ends before position {upto}")
    return worker.write_segment(archive, commits, archive.chain_hash, Level.EVERYTHING)


def adopt(archive: Archive, path: Path, after: int, upto: int, chain_hashes: Mapping[int, bytes]) -> SegmentEntry:
    """Write a file's commits after one position, and at most up to another, as a segment beside the archive.

    seals: the known seals by position, among them those of `after` and `upto`. Raises DivergedError if the file
    contradicts one, SegmentError if it is damaged or lacks the position after `after`, and OSError.
    """
    wanted: list[Commit] = []
    for before, commit, behind in _proven(SegmentFile(path, FOREIGN_BYTES_MAX)):
        found = {commit.first - 1: before, commit.last: behind}
        for position, known in chain_hashes.items():
            if commit.first - 1 <= position <= commit.last and found.get(position) != known:
                raise DivergedError(f"the seal at position {position} differs")
        if after < commit.first <= upto:
            wanted.append(commit)
    if not wanted or wanted[0].first != after + 1:
        raise SegmentError(f"the segment does not have position {after + 1}")
    try:
        return worker.write_segment(archive, wanted, chain_hashes[after], Level.EVERYTHING)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise SegmentError(f"an event can not be read: {error}") from error


def _proven(file: SegmentFile) -> Iterator[tuple[bytes, Commit, bytes]]:
    """Yield each commit between the seals before and after it. Raises SegmentError."""
    index, length = file.index, file.path.stat().st_size
    if not index.blocks or not 0 < index.first <= index.last < 1 << 62:
        raise SegmentError("the segment has no positions")
    position, before, size = index.first - 1, index.blocks[0].chain_hash, 0
    for place in index.blocks:
        if not 0 <= place.offset < place.offset + place.length <= length:
            raise SegmentError("a block is outside the segment")
        for commit in file.commits(place):
            size += sum(len(row[4]) + chain.HASH_BYTES for row in commit.rows)
            if size > FOREIGN_BYTES_MAX:
                raise SegmentError(f"the segment has more than {FOREIGN_BYTES_MAX} bytes of events")
            whole = commit.first == position + 1 <= commit.last == position + len(commit.rows)
            if not whole or any(row[0] != at for at, row in enumerate(commit.rows, commit.first)):
                raise SegmentError(f"events are missing after position {position}")
            behind = chain.next_hash(before, commit.first, commit.last, commit.leaves)
            yield before, commit, behind
            position, before = commit.last, behind
    if (position, before) != (index.last, index.chain_hash):
        raise SegmentError("the events are not those that were sealed")


def fetched_earlier(archive: Archive, first: int) -> list[Path]:
    """Return the files that an interrupted transfer left and that begin at a position, the longest first."""
    return sorted(archive.folder.glob(f"{first:012d}-*.segment"), reverse=True)


def tidy(archive: Archive) -> None:
    """Delete all files that the manifest does not name."""
    named = {segment.name for segment in archive.segments}
    for path in archive.folder.glob("*"):
        if path.name not in named:
            path.unlink(missing_ok=True)
