"""Truncates a *copy* of a swarm's log at a position, so that `swarm init --force-new-cluster` restores that state.

The result looks like the log of a manager that has just installed a Raft snapshot (engine/raft/storage.py): all events
are in archived segments. It lists no Raft members, so a manager that starts with it cannot become the leader until
`--force-new-cluster` is run.
"""

import contextlib
import sqlite3
from itertools import islice
from pathlib import Path

from engine.eventlog.archive import store
from engine.eventlog.archive.retention import Level
from engine.eventlog.archive.segment import Commit
from engine.eventlog.archive.worker import write_segment
from engine.eventlog.codec import EventCodec, LogError
from engine.raft import snapshot_rows
from engine.raft.core.messages import Configuration, Snapshot
from engine.raft.segments import tidy
from replay.log.reader import LogReader


def rewind(path: Path, position: int) -> None:
    """Truncate a copy of a swarm's log at a position.

    Events that were written in one commit stay together: a commit that extends beyond the position is dropped.

    Raises:
        LogError: The swarm was not yet fully initialized at that position, or the file cannot be read or written.
        OSError: A segment cannot be written.
    """
    archive = _archived_until(path, position)
    if not archive.segments:
        raise LogError(f"the swarm was not yet fully initialized at @{position}")
    snapshot = Snapshot(1, 1, Configuration(), snapshot_rows.head_of(archive.segments[-1]))
    try:
        with contextlib.closing(sqlite3.connect(path)) as connection, connection:
            connection.execute("DELETE FROM segments")
            snapshot_rows.replace_log(connection.cursor(), snapshot, archive.segments)
            connection.execute("UPDATE raft_state SET committed=1")
    except sqlite3.Error as error:
        raise LogError(f"{path} cannot be cut: {error}") from error
    tidy(archive)


def _archived_until(path: Path, position: int) -> store.Archive:
    """Return the archive of the segments before a position, with a new one for the commits after them."""
    with LogReader(path, EventCodec(())) as reader:
        archive = store.Archive(reader.archive.folder)
        archive.use([segment for segment in reader.archive.segments if segment.last <= position])
        rows = reader.rows(after=archive.floor, upto=position)
        spans = [span for span in reader.commits(position) if span[0] > archive.floor]
        commits = [Commit(first, last, list(islice(rows, last - first + 1)), leaves) for first, last, leaves in spans]
    if commits:
        archive.use([*archive.segments, write_segment(archive, commits, archive.chain_hash, Level.EVERYTHING)])
    return archive
