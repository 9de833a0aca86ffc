"""Serializes writes to the log's file, and limits the size of SQLite's write-ahead log.

From time to time the pages of the write-ahead log are copied to the main file, and SQLite writes it from its beginning
again. Does not know: what is written.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from typing import Any

import trio

from engine.eventlog.write.recorder import LogRecorder
from engine.lib.errors import DriverError

WAL_COMMITS = 1024
"""After this many commits, the pages of the write-ahead log (about 16 KiB per commit) are copied to the main file.
After twice as many, the write-ahead log is restarted."""

JOB_COMMITS = 32
"""A job counts as this many commits: 256 deleted rows change about a hundred pages."""

_LOGGER = logging.getLogger("ishmael.log")


class LogFile:
    """Runs one write at a time, in a thread."""

    def __init__(self, recorder: LogRecorder) -> None:
        self._recorder = recorder
        # A limiter of its own, so that the writer never waits for a checkpoint or a long read.
        self._limiter = trio.CapacityLimiter(1)
        # Not a trio.Lock, which would make a commit 5 % slower.
        self._busy = False
        self._waiting = 0
        self._free = trio.Event()
        self._commits = 0  # since the write-ahead log was restarted
        self._checkpointed = 0  # how many of these commits had their pages copied
        self._restart_at = 2 * WAL_COMMITS
        self._closed = False

    async def write(self, append: Callable[[Any], object], group: Any, events: int) -> None:
        """Call the blocking `append(group)` when no other write is in progress. `events` is the size of the group."""
        if self._busy:
            await self._wait()
        self._busy = True
        try:
            await trio.to_thread.run_sync(append, group, limiter=self._limiter)
        finally:
            self._busy = False
            if self._waiting:
                self._wake()
        # A large group has as many pages as several small ones. Otherwise 64 writers would make the write-ahead log 600
        # MB long.
        self._commits += 1 + events // 16

    async def _wait(self) -> None:
        self._waiting += 1
        try:
            while self._busy:
                await self._free.wait()
        finally:
            self._waiting -= 1

    def _wake(self) -> None:
        self._free.set()
        self._free = trio.Event()

    @contextlib.asynccontextmanager
    async def _exclusive(self) -> AsyncIterator[None]:
        if self._busy:
            await self._wait()
        self._busy = True
        try:
            yield
        finally:
            self._busy = False
            self._wake()

    async def run[T](self, job: Callable[[], T]) -> T:
        """Run another blocking function on the writer's connection, between two groups.

        Raises:
            DriverError: The job failed, or the log is being closed.
        """
        async with self._exclusive():
            if self._closed:
                raise DriverError("seal history", "the log is being closed")
            result = await trio.to_thread.run_sync(job, limiter=self._limiter)
            # Deleting rows fills the write-ahead log as commits do, even if there are no commits.
            self._commits += JOB_COMMITS
        if self.wal_restart_due:
            await self.restart_wal()
        return result

    def close(self) -> None:
        """Refuse further jobs. Waiting groups are still written."""
        self._closed = True

    # -- the write-ahead log -------------------------------------------------------------------------------------------

    @property
    def wal_checkpoint_due(self) -> bool:
        """Whether `wal_checkpoint` is due."""
        return self._commits - self._checkpointed >= WAL_COMMITS

    def note_wal_checkpoint(self) -> None:
        """Record that `wal_checkpoint` begins now."""
        self._checkpointed = self._commits

    def wal_checkpoint(self) -> None:
        """Copy committed pages to the main file. Blocking; any thread, concurrent with the writer."""
        try:
            self._recorder.wal_checkpoint()
        except DriverError as error:
            _LOGGER.warning("cannot copy the write-ahead log: %s", error)

    @property
    def wal_restart_due(self) -> bool:
        """Whether `restart_wal` is due. Checked after each group."""
        return self._commits >= self._restart_at

    async def restart_wal(self) -> None:
        """Restart the write-ahead log when no write is in progress."""
        async with self._exclusive():
            try:
                done = await trio.to_thread.run_sync(self._recorder.restart_wal, limiter=self._limiter)
            except DriverError as error:
                _LOGGER.warning("cannot restart the write-ahead log, it keeps growing: %s", error)
                done = True
        if done:
            self._commits = self._checkpointed = 0
            self._restart_at = 2 * WAL_COMMITS
        else:
            self._restart_at = self._commits + WAL_COMMITS // 8
