"""Reads logs: first all rotated files, then what the copier appends.

Owns: the selection by time and stream, following across rotation and truncation, and the table of readable formats.
files.py finds the files, json_file.py and local.py decode entries, and api/serializers/log_lines.py formats lines.

A worker thread reads, decodes, selects and formats a batch in one call, so the event loop never handles many lines.
Batches are small enough that the interpreter's lock is released every few milliseconds. Only a few lines
that a follower finds in the page cache are read on the event loop, because a trip to a thread costs more than they do.
"""

import gzip
import math
import os
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import aclosing

import trio

from engine.aggregates.values.logging.files import LogFile
from engine.drivers.interfaces.logs import ALL_LINES, BeforeLastRead, LogEntry, LogQuery
from engine.drivers.linux.host.inotify import Watch, Watches
from engine.drivers.linux.logging.files import Format, LogSource, next_source, open_sources
from engine.drivers.linux.logging.json_file import JsonFileFormat
from engine.drivers.linux.logging.local import LocalFormat
from engine.lib.clock import SECOND_NS, Clock
from engine.lib.concurrency.quotas import FREE_BYTES, Charge
from engine.lib.errors import DriverError
from engine.lib.gocompat.rfc3339 import fixed_time, fixed_time_of

BATCH_BYTES = 1 << 18
SMALL_BATCH_BYTES = 1 << 13
"""The batch for a client whose quota has no room. It costs about as much as the connection, and is not charged."""
COPIES = 3
"""A batch that waits for its client exists as formatted lines, as a chunk of HTTP, and as the unsent part of that."""

FORMATS: Mapping[str, Callable[[], Format]] = {"json-file": JsonFileFormat, "local": LocalFormat}
"""The readers of formats, by LogFile.format. Each readable log driver has a line here."""


class EntryFilter:
    """Selects the entries of a query. It is `done` after the first entry later than `until`."""

    def __init__(self, query: LogQuery) -> None:
        self._streams = {
            name for name, is_selected in (("stdout", query.stdout), ("stderr", query.stderr)) if is_selected
        }
        self._since = fixed_time_of(query.since_ns) if query.since_ns else ""
        self._until = fixed_time_of(query.until_ns) if query.until_ns else "~"
        self._timed = bool(query.since_ns or query.until_ns)
        self._last = ("", "")
        self.done = False

    def select(self, entries: list[LogEntry]) -> list[LogEntry]:
        if self._timed:
            entries = [entry for entry in entries if self._since <= self._fixed(entry.time) <= self._until]
        if len(self._streams) < 2:
            entries = [entry for entry in entries if entry.stream in self._streams]
        return entries

    def _fixed(self, text: str) -> str:
        # Cached, because thousands of lines that were read from the pipe together have the same time.
        if self._last[0] != text:
            self._last = (text, fixed_time(text))
            if self._last[1] > self._until:
                self.done = True
        return self._last[1]


class History:
    """The files of one read. Its methods block, except for `cached_batch`."""

    def __init__(self, log: LogFile, query: LogQuery, charge: Charge | None, *, is_growing: bool) -> None:
        self.charge = charge
        self._is_growing = is_growing
        self._path = log.path
        self._query = query
        self._format = FORMATS[log.format]()
        self._sources: list[LogSource] = []
        self.filter = EntryFilter(query)

    def open(self) -> None:
        self._sources = open_sources(self._path, self._format, since_ns=self._query.since_ns)
        if not self._is_growing:
            for source in self._sources:
                source.freeze()
        if self._query.tail != ALL_LINES:
            self._skip(self._query.tail)

    def _skip(self, lines: int) -> None:
        """Skip everything before the last `wanted` lines."""
        for index in range(len(self._sources) - 1, -1, -1):
            lines -= self._sources[index].skip_all_but(lines)
            if lines == 0:
                for source in self._sources[:index]:
                    source.close()
                del self._sources[:index]
                return

    def batch[T](self, render: Callable[[list[LogEntry]], T], size: int) -> tuple[bool, T | None]:
        """Return (whether more can be read now, the next batch formatted, or None if nothing in it matched)."""
        while self._sources:
            data = self._sources[0].read(size)
            if data:
                entries = self.filter.select(self._format.entries(data))
                more = len(data) == size or len(self._sources) > 1 or self._advance()
                return more, render(entries) if entries else None
            if len(self._sources) == 1:
                break
            self._sources.pop(0).close()
            self._format.begin()
        return self._advance(), None

    def cached_batch[T](self, render: Callable[[list[LogEntry]], T]) -> T | None:
        """Return the few lines that were appended to the newest file; None if that needs `batch`. Never blocks."""
        data = self._sources[0].read_cached(FREE_BYTES) if len(self._sources) == 1 else b""
        return render(self.filter.select(self._format.entries(data))) if data else None

    def _advance(self) -> bool:
        """At the end of the data, return whether there is a newer file to follow.

        It is read after the last lines of this one, which were complete before the newer file was created.
        """
        if not self._is_growing:
            return False
        if not self._sources:
            self._sources = open_sources(self._path, self._format, since_ns=0)
            return bool(self._sources)
        newer = next_source(self._path, self._format, self._sources[-1])
        if newer is None:
            return False
        self._sources.append(newer)
        return True

    def close(self) -> None:
        for source in self._sources:
            source.close()
        self._sources = []


class FileLogs:
    """Implements `Logs` over files, which it reads in the threads of `limiter`."""

    def __init__(self, watches: Watches, *, clock: Clock, limiter: trio.CapacityLimiter) -> None:
        self._watches = watches
        self._clock = clock
        self._limiter = limiter

    def plugin_decoder(self) -> Callable[[bytes], list[LogEntry]]:
        return LocalFormat().plugin_entries

    async def read[T](
        self,
        log: LogFile,
        query: LogQuery,
        *,
        render: Callable[[list[LogEntry]], T],
        ended: Callable[[], Awaitable[object]] | None = None,
        before_last_read: BeforeLastRead | None = None,
        charge: Charge | None = None,
    ) -> AsyncGenerator[T]:
        """See engine/drivers/interfaces/logs.py."""
        history = History(log, query, charge, is_growing=query.follow or before_last_read is not None)
        directory = os.path.dirname(log.path)
        try:
            # Without a directory, no process was ever started that could write.
            if not query.follow or not os.path.isdir(directory):  # noqa: ASYNC240 - one stat
                async for batch in self._past(history, render):
                    yield batch
                if before_last_read is not None:
                    await before_last_read()
                    async for batch in self._available(history, render):
                        yield batch
                return
            # The watch starts before the first read, so that no write in between is missed.
            with self._watches.watch(directory) as watch:
                async with aclosing(self._follow(history, query, render, watch, ended)) as batches:
                    async for batch in batches:
                        yield batch
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            message = f"error reading logs: a compressed file is damaged ({error}); --tail shows the lines after it"
            raise DriverError("read log", message) from error
        except OSError as error:
            raise DriverError("read log", f"error reading logs: {error.strerror}", errno=error.errno or 0) from error
        finally:
            history.close()
            if charge is not None:
                charge.resize(0)

    async def _past[T](self, history: History, render: Callable[[list[LogEntry]], T]) -> AsyncIterator[T]:
        await self._in_thread(history.open)
        yield render([])
        async for batch in self._available(history, render):
            yield batch

    async def _follow[T](
        self,
        history: History,
        query: LogQuery,
        render: Callable[[list[LogEntry]], T],
        watch: Watch,
        ended: Callable[[], Awaitable[object]] | None,
    ) -> AsyncGenerator[T]:
        await self._in_thread(history.open)
        yield render([])
        # Measured with trio's clock, because the host's clock can be set while a client follows.
        remaining_s = (query.until_ns - self._clock.now_ns()) / SECOND_NS if query.until_ns else math.inf
        deadline = trio.current_time() + remaining_s

        async def wait_for_end() -> None:
            with trio.move_on_at(deadline):
                await (ended or trio.sleep_forever)()

        with self._watches.finishing(watch, wait_for_end):
            is_only_appended = True  # A short log then follows the headers at once.
            while True:
                is_last_read = watch.is_finished
                if is_only_appended and not is_last_read and (lines := history.cached_batch(render)) is not None:
                    yield lines
                else:
                    async for batch in self._available(history, render):
                        yield batch
                if history.filter.done or is_last_read:
                    return
                await watch.changed()
                is_only_appended = not watch.take_renames()

    async def _available[T](self, history: History, render: Callable[[list[LogEntry]], T]) -> AsyncIterator[T]:
        charge = history.charge
        more = True
        while more and not history.filter.done:
            has_room = charge is None or charge.resize(COPIES * BATCH_BYTES, is_optional=True)
            size = BATCH_BYTES if has_room else SMALL_BATCH_BYTES
            more, batch = await trio.to_thread.run_sync(history.batch, render, size, limiter=self._limiter)
            if batch is not None:
                yield batch
        if charge is not None:
            yield render([])
            charge.resize(0)

    async def _in_thread[T](self, work: Callable[[], T]) -> T:
        return await trio.to_thread.run_sync(work, limiter=self._limiter)
