"""Saves snapshots and checkpoints the write-ahead log in the background.

Owns: the thresholds for both. Does not know: the contents of snapshots.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import trio

from engine.eventlog.derived.snapshots import DerivedState
from engine.eventlog.write.log_file import LogFile


class Housekeeper:
    """The task that saves snapshots and checkpoints the write-ahead log when either is due.

    Args:
        events_max: Snapshots are due after this many events.
        delay_s: Snapshots are due this long after the first unsaved event.
        save_snapshots: Saves them, and also checkpoints the write-ahead log.
    """

    def __init__(
        self,
        file: LogFile,
        derived: DerivedState,
        *,
        events_max: int,
        delay_s: float,
        save_snapshots: Callable[[], Awaitable[None]],
        limiter: trio.CapacityLimiter,
    ) -> None:
        self._file = file
        self._events_max = events_max
        self._delay_s = delay_s
        self._derived = derived
        self._position = 0
        self._save_snapshots = save_snapshots
        self._limiter = limiter
        self._dirty = trio.Event()
        self._urgent = trio.Event()
        self._closing = False

    def note(self, position: int) -> None:
        """Events up to this position were published."""
        self._position = position
        self._dirty.set()
        if position - self._derived.position >= self._events_max or self._file.wal_checkpoint_due:
            self._urgent.set()

    def close(self) -> None:
        self._closing = True
        self._dirty.set()
        self._urgent.set()

    async def run(self) -> None:
        """Run until `close`."""
        while not self._closing:
            await self._dirty.wait()
            self._dirty = trio.Event()
            with trio.move_on_after(self._delay_s) as waiting:
                await self._urgent.wait()
            self._urgent = trio.Event()
            self._file.note_wal_checkpoint()
            if self._closing:
                return
            if self._position - self._derived.position >= self._events_max or waiting.cancelled_caught:
                await self._save_snapshots()
            else:
                await trio.to_thread.run_sync(self._file.wal_checkpoint, limiter=self._limiter)
