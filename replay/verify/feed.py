"""Checks views-events.db, which stores the messages of the API's `/events`, by recreating them from the log.

Retention deletes old events from the log, but the file keeps their messages, and later messages may contain names from
those events. So the messages after the first gap in the log cannot be recreated, and are not compared.
"""

import contextlib
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec

from engine.aggregates.decider import Event, Recorded
from engine.eventlog.archive.segment import Row
from engine.projections.events.messages import (
    CURSORS_PER_EVENT,
    MESSAGE_KINDS,
    MESSAGE_MAKERS,
    EventTranslator,
    FeedMessage,
)
from engine.projections.events.store import stored_messages
from replay.log.reader import UNREADABLE, open_read_only

END = FeedMessage(cursor=1 << 62, time_ns=0, type="", action="", actor_id="", details={})


class FeedComparison:
    """A projection that rebuilds the messages of `/events` from the log, and compares them with the stored ones.

    Create it before opening the log. A running engine writes the log first, so the stored messages then cannot be ahead
    of it.

    Attributes:
        mismatch: The position and the description of the first wrong message.
        gap: The first missing position, or 0.
    """

    name = "feed"
    kinds = MESSAGE_KINDS
    chosen: Sequence[type[Event]] = tuple(MESSAGE_MAKERS)

    def __init__(self, path: Path, stack: contextlib.ExitStack) -> None:
        self._translator = EventTranslator()
        self._last = self.gap = 0
        self.mismatch: tuple[int, str] | None = None
        self._stored: Iterator[FeedMessage] = iter(())
        self._next = END
        with contextlib.suppress(*UNREADABLE, OSError):
            connection = stack.enter_context(contextlib.closing(open_read_only(path, stack)))
            connection.execute("BEGIN")
            self._stored = stored_messages(connection)
            self._read_next()

    def see(self, rows: Sequence[Row]) -> None:
        """Check the positions of the log's next rows, and record the first gap. A gap means deleted events."""
        for row in rows:
            if row[0] != self._last + 1 and not self.gap:
                self.gap = self._last + 1
            self._last = row[0]

    def apply(self, recorded: Recorded) -> None:
        if self.mismatch is not None or 0 < self.gap <= recorded.position:
            return
        for message in self._translator.messages_of(recorded):
            if self._next is END:
                return
            if _content(self._next) != _content(message):
                self._record_mismatch(recorded.position, "differs from the log")
                return
            self._read_next()

    def finish(self) -> None:
        if self._next is not END and not self.gap:
            self._record_mismatch(self._next.cursor // CURSORS_PER_EVENT, "has a message that is not in the log")

    def _read_next(self) -> None:
        try:
            self._next = next(self._stored, END)
        except (sqlite3.Error, ValueError, msgspec.MsgspecError) as error:
            self._next = END
            self._record_mismatch(self._last, f"cannot be read: {error}")

    def _record_mismatch(self, position: int, message: str) -> None:
        self.mismatch = self.mismatch or (position, f"views-events.db {message}")

    def dump(self) -> object:
        raise NotImplementedError

    def restore(self, dumped: bytes) -> None:
        raise NotImplementedError

    def reset(self) -> None:
        raise NotImplementedError


def _content(message: FeedMessage) -> tuple[object, ...]:
    """Return what clients see of a message. Files of 0.2.0 have the labels among the details."""
    return message.cursor, message.time_ns, message.type, message.action, message.actor_id, message.attributes
