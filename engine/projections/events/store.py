"""views-events.db: stored messages of `/events`. Newer messages have one row each and an index by time. Older ones are
compressed in packs of PACK_MESSAGES, which takes a tenth of the space.

If the file is lost, the messages are rebuilt from the log, as with views.db. It is a separate file because views.db is
rewritten as a whole, while this one only grows. All methods block.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
import zstandard

from engine.projections.events.messages import FeedMessage

_SCHEMA = """
CREATE TABLE IF NOT EXISTS messages (cursor INTEGER PRIMARY KEY, time_ns INTEGER NOT NULL, message BLOB NOT NULL);
CREATE INDEX IF NOT EXISTS messages_by_time ON messages (time_ns, cursor);
CREATE TABLE IF NOT EXISTS packed (last INTEGER PRIMARY KEY, last_ns INTEGER NOT NULL, messages BLOB NOT NULL);
"""
PACK_MESSAGES, LOOSE_MESSAGES = 1024, 8192
"""PACK_MESSAGES are compressed together; the newest LOOSE_MESSAGES are never packed."""
PACK_LEVEL = 3
"""zstd's level. Level 9 takes several times as long, which slows down a rebuild from a long log."""
_INSERT_PACK = "INSERT OR REPLACE INTO packed VALUES (?, ?, ?)"


def stored_messages(connection: sqlite3.Connection) -> Iterator[FeedMessage]:
    """Yield all messages of a file in order, for a read-only caller. Raises sqlite3.Error if a message is unreadable or
    stored under a wrong key. After a crash some messages are stored twice, packed and loose; they are returned once."""
    after = 0
    packs, decoder = msgspec.msgpack.Decoder(list[FeedMessage]), msgspec.msgpack.Decoder(FeedMessage)
    try:
        for last, last_ns, data in connection.execute("SELECT last, last_ns, messages FROM packed ORDER BY last"):
            messages = packs.decode(zstandard.ZstdDecompressor().decompress(data))
            if (messages[-1].cursor, max(message.time_ns for message in messages)) != (last, last_ns):
                raise sqlite3.DatabaseError(f"the messages up to {last} are not where they are looked for")
            yield from (message for message in messages if message.cursor > after)
            after = last
        statement = "SELECT * FROM messages WHERE cursor>? ORDER BY cursor"
        for cursor, time_ns, data in connection.execute(statement, (after,)):
            message = decoder.decode(data)
            if (message.cursor, message.time_ns) != (cursor, time_ns):
                raise sqlite3.DatabaseError(f"the message at {cursor} is not where it is looked for")
            yield message
    except (zstandard.ZstdError, msgspec.MsgspecError, IndexError) as error:
        raise sqlite3.DatabaseError(str(error)) from error


class FeedStore:
    """Call `open` before use. Messages are written in order and never change; writing them again is harmless."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None
        self._decoder = msgspec.msgpack.Decoder(FeedMessage)
        self._pack_decoder = msgspec.msgpack.Decoder(list[FeedMessage])
        self._encoder = msgspec.msgpack.Encoder()

    def open(self) -> None:
        """Open the file, or create it if it is missing or damaged. Idempotent."""
        try:
            self._connect()
        except sqlite3.DatabaseError:
            self.clear()

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def clear(self) -> None:
        """Delete all messages."""
        self.close()
        for suffix in ("", "-wal", "-shm"):
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)
        self._connect()

    def append(self, messages: Sequence[FeedMessage]) -> None:
        connection = self._opened()
        rows = [(message.cursor, message.time_ns, self._encoder.encode(message)) for message in messages]
        with connection:
            connection.executemany("INSERT OR REPLACE INTO messages VALUES (?, ?, ?)", rows)
        loose = connection.execute("SELECT COUNT(*) FROM messages").fetchone()[0]
        for _ in range((loose - LOOSE_MESSAGES) // PACK_MESSAGES):
            self._pack(connection)

    def append_packed(self, messages: Sequence[FeedMessage]) -> int:
        """Append old messages in full packs. Returns how many were stored. Used when a long log is folded again: one
        row per message, packed right afterwards, would take longer than the fold."""
        connection = self._opened()
        if connection.execute("SELECT COUNT(*) FROM messages").fetchone()[0]:
            self.append(messages)
            return len(messages)
        whole = len(messages) - len(messages) % PACK_MESSAGES
        packs = [self._packed(messages[at : at + PACK_MESSAGES]) for at in range(0, whole, PACK_MESSAGES)]
        with connection:
            connection.executemany(_INSERT_PACK, packs)
        return whole

    def _pack(self, connection: sqlite3.Connection) -> None:
        """Pack the oldest loose messages."""
        query = "SELECT message FROM messages ORDER BY cursor LIMIT ?"
        messages = [self._decoder.decode(row[0]) for row in connection.execute(query, (PACK_MESSAGES,))]
        with connection:
            connection.execute(_INSERT_PACK, self._packed(messages))
            connection.execute("DELETE FROM messages WHERE cursor<=?", (messages[-1].cursor,))

    def _packed(self, messages: Sequence[FeedMessage]) -> tuple[int, int, bytes]:
        data = zstandard.ZstdCompressor(level=PACK_LEVEL).compress(self._encoder.encode(messages))
        return messages[-1].cursor, max(message.time_ns for message in messages), data

    def _unpacked(self, data: bytes) -> list[FeedMessage]:
        try:
            return self._pack_decoder.decode(zstandard.ZstdDecompressor().decompress(data))
        except (zstandard.ZstdError, msgspec.MsgspecError) as error:
            raise sqlite3.DatabaseError(f"packed messages can not be read: {error}") from error

    def head(self) -> int:
        """Return the last cursor, 0 if there is none."""
        query = "SELECT max(ifnull((SELECT max(last) FROM packed), 0), ifnull((SELECT max(cursor) FROM messages), 0))"
        row = self._opened().execute(query).fetchone()
        return int(row[0])

    def first_since(self, time_ns: int) -> int:
        """Return the lowest cursor of a message at or after a time; the next free cursor if there is none."""
        query = "SELECT messages FROM packed WHERE last_ns >= ? ORDER BY last LIMIT 1"
        for (data,) in self._opened().execute(query, (time_ns,)):
            return min(message.cursor for message in self._unpacked(data) if message.time_ns >= time_ns)
        query = "SELECT min(cursor) FROM messages WHERE time_ns >= ?"
        row = self._opened().execute(query, (time_ns,)).fetchone()
        return int(row[0]) if row[0] is not None else self.head() + 1

    def read(self, after: int, limit: int) -> list[FeedMessage]:
        """Return at most `limit` messages after a cursor, in order; an empty list only if there are no more."""
        query = "SELECT messages FROM packed WHERE last > ? ORDER BY last LIMIT 1"
        for (data,) in self._opened().execute(query, (after,)):
            return [message for message in self._unpacked(data) if message.cursor > after][:limit]
        query = "SELECT message FROM messages WHERE cursor > ? ORDER BY cursor LIMIT ?"
        return [self._decoder.decode(row[0]) for row in self._opened().execute(query, (after, limit))]

    def _connect(self) -> None:
        if self._connection is not None:
            return
        connection = sqlite3.connect(self._path, check_same_thread=False)
        try:
            # The file can be rebuilt from the log, so writes need not wait for the disk.
            connection.execute("PRAGMA journal_mode=WAL")
            connection.execute("PRAGMA synchronous=OFF")
            connection.execute("PRAGMA cache_size=-96")  # KiB; the kernel has the pages as well
            connection.executescript(_SCHEMA)
        except BaseException:
            with contextlib.suppress(sqlite3.Error):
                connection.close()
            raise
        self._connection = connection

    def _opened(self) -> sqlite3.Connection:
        assert self._connection is not None, "the feed store is not open"
        return self._connection
