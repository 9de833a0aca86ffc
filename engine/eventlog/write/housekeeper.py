"""Saves snapshots and checkpoints the write-ahead log in the background.

Owns: the thresholds for both. Does not know: the contents of snapshots.
"""

from collections.abc import Awaitable, Callable

import trio

from engine.eventlog.derived.snapshots import DerivedState
from engine.eventlog.write.log_file import LogFile


class Housekeeper:
    """The task that saves snapshots and checkpoints the write-ahead log when either is due.

    Only the amount of events counts, never time: an idle engine writes nothing, and a start after a crash folds a tail
    of bounded size.

    Args:
        events_max: Snapshots are due after this many events.
        bytes_max: Snapshots are also due after events with this many bytes.
        save_snapshots: Saves them, and also checkpoints the write-ahead log.
    """

    def __init__(
        self,
        file: LogFile,
        derived: DerivedState,
        *,
        events_max: int,
        bytes_max: int,
        save_snapshots: Callable[[], Awaitable[None]],
        limiter: trio.CapacityLimiter,
    ) -> None:
        self._file = file
        self._events_max = events_max
        self._bytes_max = bytes_max
        self._derived = derived
        self._position = 0
        self._unsaved_bytes = 0
        self._save_snapshots = save_snapshots
        self._limiter = limiter
        self._due = trio.Event()
        self._closing = False

    def note(self, position: int, size: int = 0) -> None:
        """Events of `size` bytes were published, up to this position."""
        self._position = position
        self._unsaved_bytes += size
        if self._are_snapshots_due or self._file.wal_checkpoint_due:
            self._due.set()

    @property
    def _are_snapshots_due(self) -> bool:
        return self._position - self._derived.position >= self._events_max or self._unsaved_bytes >= self._bytes_max

    def close(self) -> None:
        self._closing = True
        self._due.set()

    async def run(self) -> None:
        """Run until `close`."""
        while not self._closing:
            await self._due.wait()
            self._due = trio.Event()
            self._file.note_wal_checkpoint()
            if self._closing:
                return
            if self._are_snapshots_due:
                self._unsaved_bytes = 0
                await self._save_snapshots()
            else:
                await trio.to_thread.run_sync(self._file.wal_checkpoint, limiter=self._limiter)
