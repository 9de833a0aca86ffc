"""The feed of `/events`: all messages since the start of the log, in order, and the new ones as they come.

Owns: the newest messages in memory, older ones in views-events.db, and cursors over both. Does not know: the contents
of messages (events/messages.py), filters, HTTP.

A reader is a cursor, not a queue: a slow reader reads from the file, so it misses no message and costs no memory. (moby
drops a subscriber's messages after 100 ms.) `keep` moves messages from memory to the file. Without it, or without a
store, all messages stay in memory.
"""

import contextlib
import logging
import sqlite3
from bisect import bisect_right
from typing import Protocol

import msgspec
import trio

from engine.aggregates.decider import Recorded
from engine.projections.events.messages import (
    MESSAGE_KINDS,
    MESSAGE_MAKERS,
    EventTranslator,
    FeedMessage,
    Labels,
    Subjects,
    first_messages,
)
from engine.projections.events.store import FeedStore, join_labels, split_labels

logger = logging.getLogger("ishmael.events")
RING_MESSAGES = 1024
RING_BYTES = 8 << 20
"""The limits for messages that stay in memory after they were stored."""
PAGE_MESSAGES = 512
PAGE_BYTES = 128 << 10
"""A larger message is a page of its own."""
SPILL_BYTES = 16 << 20
"""This much is collected in memory while the log is folded again."""
FLUSH_MESSAGES = 256
FLUSH_BYTES = 1 << 20
"""Fewer messages stay in memory, and in the feed's snapshot. After a crash they are made from the log again."""
FLUSH_AFTER_S = 0.5
FLUSH_RETRY_S = 5.0


class Feed(Protocol):
    """The interface that `/events` uses."""

    async def cursor_before(self, since_ns: int) -> int:
        """Return a cursor before the first message at or after a time.

        Later messages may have earlier times, because the host's clock can jump.
        """
        ...

    async def page(self, after: int) -> list[FeedMessage]:
        """Return a new list of the next messages after a cursor, in order; it is empty if there are none."""
        ...

    async def next_messages(self, after: int) -> list[FeedMessage]:
        """Return the next messages after a cursor, in order. Waits until there is at least one. Cancel-safe."""
        ...

    @property
    def cursor(self) -> int:
        """The cursor of the newest message."""
        ...

    @property
    def listeners(self) -> int:
        """The number of readers that wait for the next message."""
        ...


class _Dump(msgspec.Struct, frozen=True, kw_only=True):
    """The feed's snapshot.

    Attributes:
        stored: The cursor of the last message in the file.
        unstored: The messages after it.
        labels: The large labels of those messages, by digest.
    """

    subjects: Subjects
    cursor: int
    stored: int
    unstored: list[FeedMessage]
    labels: dict[bytes, Labels]


class EventsFeed:
    """The projection that implements `Feed`.

    Args:
        store: Opened by the caller; None keeps all messages in memory.
    """

    name = "events_feed"
    kinds = MESSAGE_KINDS
    event_types = MESSAGE_MAKERS.keys()
    produced = 0
    """The number of messages that this process has made."""

    def __init__(self, store: FeedStore | None = None) -> None:
        self._store = store
        self._translator = EventTranslator()
        self._recent: list[FeedMessage] = []
        self._stored = 0
        self.listeners = 0
        self._parked_readers = trio.lowlevel.ParkingLot()
        self._limiter = trio.CapacityLimiter(1)

    # -- projection ----------------------------------------------------------------------------------------------------

    def apply(self, recorded: Recorded) -> None:
        messages = self._translator.messages_of(recorded)
        if not messages:
            return
        self.produced += len(messages)
        self._recent += messages
        if self._parked_readers:
            self._parked_readers.unpark_all()

    def dump(self) -> object:
        subjects = self._translator.subjects
        copied = Subjects(**{name: dict(getattr(subjects, name)) for name in Subjects.__struct_fields__})
        unstored, labels = split_labels(self._unstored())
        return _Dump(subjects=copied, cursor=self.cursor, stored=self._stored, unstored=unstored, labels=labels)

    def restore(self, dumped: bytes) -> None:
        dump = msgspec.msgpack.decode(dumped, type=_Dump)
        if dump.stored and (self._store is None or self._store.head() < dump.stored):
            raise ValueError("the events feed's file has lost messages and must be rebuilt")
        self._translator.subjects = dump.subjects
        self._recent = list(join_labels(dump.unstored, dump.labels.__getitem__))
        self._stored, self._translator.cursor = dump.stored, dump.cursor

    def reset(self) -> None:
        self._translator = EventTranslator()
        self._recent = []
        self._stored = 0
        if self._store is not None:
            self._store.clear()

    # -- readers -------------------------------------------------------------------------------------------------------

    @property
    def cursor(self) -> int:
        """See Feed."""
        return self._translator.cursor

    async def next_messages(self, after: int) -> list[FeedMessage]:
        """See Feed."""
        while not (page := await self.page(after)):
            self.listeners += 1
            try:
                await self._parked_readers.park()
            finally:
                self.listeners -= 1
        return page

    async def keep(self) -> None:
        """Move messages to the file until cancelled, and the last ones then. Runs as long as the log is open."""
        try:
            while self._store is not None:
                while not self._is_flush_due():
                    await self._parked_readers.park()
                    await trio.sleep(FLUSH_AFTER_S)  # Messages of a burst are written in one transaction.
                if not await self._flush():
                    await trio.sleep(FLUSH_RETRY_S)
        finally:
            with trio.CancelScope(shield=True):
                await self._flush()

    def _is_flush_due(self) -> bool:
        unstored = self._unstored()
        return len(unstored) >= FLUSH_MESSAGES or sum(message.size for message in unstored) >= FLUSH_BYTES

    async def _flush(self) -> bool:
        """Write to the file, and return False if that fails. The messages then stay in memory."""
        try:
            await self._write_unstored()
        except sqlite3.Error as error:
            logger.warning("cannot store messages of /events, they stay in memory: %s", error)
            return False
        return True

    async def _write_unstored(self) -> None:
        unstored = self._unstored()
        if self._store is None or not unstored:
            return
        await trio.to_thread.run_sync(self._store.append, unstored, limiter=self._limiter)
        self._mark_stored(unstored[-1].cursor)

    def spill(self) -> None:
        """See `SpillingProjection`. If the file cannot be written, the messages stay in memory until `keep` runs."""
        unstored = self._unstored()
        if self._store is not None and sum(message.size for message in unstored) >= SPILL_BYTES:
            with contextlib.suppress(sqlite3.Error):
                self._store.append_packed(unstored)
                self._mark_stored(unstored[-1].cursor)

    def _unstored(self) -> list[FeedMessage]:
        return self._recent[_index_after(self._recent, self._stored) :]

    def _mark_stored(self, stored: int) -> None:
        self._stored = stored
        # Only stored messages may leave memory, and the newest ones stay for active readers.
        kept = first_messages(reversed(self._recent[-RING_MESSAGES:]), RING_BYTES)
        surplus = len(self._recent) - len(kept)
        del self._recent[: min(surplus, _index_after(self._recent, self._stored))]

    async def cursor_before(self, since_ns: int) -> int:
        """See Feed."""
        first = self.cursor + 1
        if self._store is not None and self._stored:
            first = await trio.to_thread.run_sync(self._store.first_since, since_ns, limiter=self._limiter)
        return min([first, *(message.cursor for message in self._recent if message.time_ns >= since_ns)]) - 1

    async def page(self, after: int) -> list[FeedMessage]:
        """See Feed. They come from the file if memory does not have them."""
        page: list[FeedMessage] = []
        if self._store is not None and self._stored > after and not (self._recent and self._recent[0].cursor <= after):
            page = await trio.to_thread.run_sync(self._store.read, after, PAGE_BYTES, limiter=self._limiter)
        start = _index_after(self._recent, after)
        return page or first_messages(self._recent[start : start + PAGE_MESSAGES], PAGE_BYTES)


def _index_after(messages: list[FeedMessage], cursor: int) -> int:
    return bisect_right(messages, cursor, key=lambda message: message.cursor)
