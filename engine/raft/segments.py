"""The segment files of a cluster's log: written from this manager's rows, or taken from another manager. Blocking.

Owns the checks of a foreign file. Nothing in it is trusted: the chain hashes are computed again from the events' bytes.
Managers need not cut their logs at the same positions, so a file may have to be trimmed to fit.
Does not know: when a segment is due, who has one, the manifest (snapshots.py, storage.py).
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import msgspec

from engine.eventlog import chain
from engine.eventlog.archive import worker
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.segment import Commit, SegmentError, SegmentFile
from engine.eventlog.archive.store import Archive, SegmentEntry
from engine.lib.file_patterns import matching

SEGMENT_BYTES = 8 << 20
"""A segment ends with the commit that gives it this many bytes of events, because it is made in memory."""
FOREIGN_BYTES_MAX = 128 << 20
"""The limit for the file of another manager, and for the events in it."""


class DivergedError(SegmentError):
    """The file is intact, but its history is not the expected one."""


def archive_events(archive: Archive, upto: int) -> SegmentEntry:
    """Write the segment that follows the archive, at most up to the commit that contains position `upto`.

    A later commit must exist.

    Raises:
        SegmentError: The rows are damaged.
        OSError, sqlite3.Error: A file cannot be read or written.
    """
    with worker.opened(archive.folder.with_name("events.db")) as connection:
        commits = list(worker.next_commits(connection, archive.floor, upto - archive.floor, SEGMENT_BYTES))
    if not commits:
        raise SegmentError(f"the chain ends before position {upto}")
    return worker.write_segment(archive, commits, archive.chain_hash, Level.EVERYTHING)


def adopt(archive: Archive, path: Path, after: int, upto: int, chain_hashes: Mapping[int, bytes]) -> SegmentEntry:
    """Write some commits of another manager's file as a segment in the archive's folder.

    Args:
        archive: This manager's archive.
        path: The file.
        after: The position after which commits are taken.
        upto: The last position at which a taken commit may begin.
        chain_hashes: The known chain hashes by position, among them those of `after` and `upto`.

    Raises:
        DivergedError: The file contradicts a known hash.
        SegmentError: The file is damaged, or lacks the position that follows `after`.
        OSError: A file cannot be read or written.
    """
    commits: list[Commit] = []
    for hash_before, commit, hash_after in _verified_commits(SegmentFile(path, FOREIGN_BYTES_MAX)):
        computed = {commit.first - 1: hash_before, commit.last: hash_after}
        for position, expected in chain_hashes.items():
            if commit.first - 1 <= position <= commit.last and computed.get(position) != expected:
                raise DivergedError(f"the seal at position {position} differs")
        if after < commit.first <= upto:
            commits.append(commit)
    if not commits or commits[0].first != after + 1:
        raise SegmentError(f"the segment does not have position {after + 1}")
    try:
        return worker.write_segment(archive, commits, chain_hashes[after], Level.EVERYTHING)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise SegmentError(f"an event cannot be read: {error}") from error


def _verified_commits(file: SegmentFile) -> Iterator[tuple[bytes, Commit, bytes]]:
    """Yield each commit between the chain hashes before and after it. Raises SegmentError."""
    index = file.index
    length = file.path.stat().st_size
    if not index.blocks or not 0 < index.first <= index.last < 1 << 62:
        raise SegmentError("the segment has no positions")
    position = index.first - 1
    hash_before = index.blocks[0].chain_hash
    size = 0
    for place in index.blocks:
        if not 0 <= place.offset < place.offset + place.length <= length:
            raise SegmentError("a block is outside the segment")
        for commit in file.commits(place):
            size += sum(len(row[4]) + chain.HASH_BYTES for row in commit.rows)
            if size > FOREIGN_BYTES_MAX:
                raise SegmentError(f"the segment has more than {FOREIGN_BYTES_MAX} bytes of events")
            is_complete = commit.first == position + 1 <= commit.last == position + len(commit.rows)
            if not is_complete or any(row[0] != expected for expected, row in enumerate(commit.rows, commit.first)):
                raise SegmentError(f"events are missing after position {position}")
            hash_after = chain.next_hash(hash_before, commit.first, commit.last, commit.leaves)
            yield hash_before, commit, hash_after
            position = commit.last
            hash_before = hash_after
    if (position, hash_before) != (index.last, index.chain_hash):
        raise SegmentError("the events do not match their seal")


def fetched_earlier(archive: Archive, first: int) -> list[Path]:
    """Return the files that an interrupted transfer left and that begin at a position, the longest first."""
    return sorted(matching(archive.folder, f"{first:012d}-*.segment"), reverse=True)


def tidy(archive: Archive) -> None:
    """Delete all files that the manifest does not name."""
    needed_names = {segment.name for segment in archive.segments}
    for path in matching(archive.folder, "*"):
        if path.name not in needed_names:
            path.unlink(missing_ok=True)
