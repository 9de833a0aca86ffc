"""The interface that makes a group of events durable.

`LocalCommitter` is for a node's own log, which needs only the disk. For the log of a cluster, the Raft node is the
committer (engine/raft/node.py). Does not know: what events mean, who waits for them.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from engine.eventlog.archive.store import SegmentEntry
from engine.eventlog.mapper import Stored
from engine.eventlog.write.log_file import LogFile
from engine.eventlog.write.recorder import LogRecorder
from engine.lib.errors import DriverError

Settle = Callable[[DriverError | None], None]
"""Called once with a group's outcome, in the order of the log: None if its events were appended, else the error."""


class Committer(Protocol):
    """Commits one group at a time."""

    async def commit(self, events: Sequence[Stored], settle: Settle, segments: Sequence[SegmentEntry] = ()) -> None:
        """Make the events durable at the log's next positions.

        Args:
            events: The events of one group.
            settle: Called with the outcome, before later events are applied.
            segments: New entries of the archive's manifest, for the same transaction.
        """
        ...

    def refusal(self, term: int | None) -> DriverError | None:
        """Return why this node may not decide now, or None if it may. With a `term`, only its leader may decide."""
        ...


class LocalCommitter:
    """A node's own log: an event is committed when it is on the node's disk."""

    def __init__(self, recorder: LogRecorder, file: LogFile) -> None:
        self._recorder = recorder
        self._file = file

    async def commit(self, events: Sequence[Stored], settle: Settle, segments: Sequence[SegmentEntry] = ()) -> None:
        try:
            insert = self._recorder.insert_events
            await self._file.write(partial(insert, segments=segments) if segments else insert, events, len(events))
        except DriverError as error:
            settle(error)
            return
        settle(None)
        if self._file.wal_restart_due:
            await self._file.restart_wal()

    def refusal(self, term: int | None) -> DriverError | None:
        return None
