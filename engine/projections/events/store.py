"""views-events.db: the stored messages of `/events`.

Newer messages have one row each and an index by time. Older ones are compressed in packs of PACK_MESSAGES, which takes
a tenth of the space. Large labels have a table of their own, and messages refer to them by digest.

If the file is lost, the messages are rebuilt from the log, as with views.db. It is a separate file because views.db is
rewritten as a whole, while this one only grows. All methods block.
"""

import contextlib
import sqlite3
from collections.abc import Callable, Iterable, Iterator, Sequence
from compression import zstd
from functools import lru_cache, partial
from pathlib import Path

import msgspec
from msgspec.structs import replace
from sqlite_utils import Database

from engine.projections.database import open_derived, remove_derived
from engine.projections.events.messages import FeedMessage, Labels, first_messages

PACK_MESSAGES = 1024
"""This many messages are compressed together."""
PACK_BYTES = 2 << 20
"""A pack has fewer if they are larger than this."""
LOOSE_MESSAGES = 8192
"""This many of the newest messages are never packed."""
PACK_LEVEL = 3
"""zstd's level. Level 9 takes several times as long, which slows down a rebuild from a long log."""

_TABLES: dict[str, dict[str, type]] = {
    "messages": {"cursor": int, "time_ns": int, "message": bytes},
    "packed": {"last": int, "last_ns": int, "messages": bytes},
    "labels": {"digest": bytes, "labels": bytes},
}
"""The first column of each is its key. A pack has the cursor of its last message and the time of its latest one."""

_MESSAGE_DECODER = msgspec.msgpack.Decoder(FeedMessage)
_PACK_DECODER = msgspec.msgpack.Decoder(list[FeedMessage])
_LABELS_DECODER = msgspec.msgpack.Decoder(dict[str, str])


def split_labels(messages: Sequence[FeedMessage]) -> tuple[list[FeedMessage], dict[bytes, Labels]]:
    """Return the messages without the values of large labels, and these labels by their digest."""
    large = {message.labels.digest: message.labels for message in messages if message.labels.digest}
    return [_without_large_labels(message) for message in messages], large


def join_labels(messages: Iterable[FeedMessage], labels_of: Callable[[bytes], Labels]) -> Iterator[FeedMessage]:
    """Reverse `split_labels`. `labels_of` returns the labels with a digest."""
    for message in messages:
        yield replace(message, labels=labels_of(message.labels.digest)) if message.labels.digest else message


def stored_messages(connection: sqlite3.Connection) -> Iterator[FeedMessage]:
    """Yield all messages of a file in order, for a read-only caller.

    After a crash some messages are stored twice, packed and loose. They are yielded once.

    Raises:
        sqlite3.Error: A table is missing, or a message is unreadable or stored under a wrong key.
    """
    database = Database(connection, execute_plugins=False)
    return _with_labels(database, _checked_messages(database))


def _checked_messages(database: Database) -> Iterator[FeedMessage]:
    after = 0
    try:
        for row in database.query("SELECT last, last_ns, messages FROM packed ORDER BY last"):
            messages = _PACK_DECODER.decode(zstd.decompress(row["messages"]))
            if messages[-1].cursor != row["last"] or max(message.time_ns for message in messages) != row["last_ns"]:
                raise sqlite3.DatabaseError(f"the messages up to {row['last']} are not at the expected position")
            yield from (message for message in messages if message.cursor > after)
            after = row["last"]
        for row in database.query(
            "SELECT cursor, time_ns, message FROM messages WHERE cursor > ? ORDER BY cursor", [after]
        ):
            message = _MESSAGE_DECODER.decode(row["message"])
            if message.cursor != row["cursor"] or message.time_ns != row["time_ns"]:
                raise sqlite3.DatabaseError(f"the message at {row['cursor']} is not at the expected position")
            yield message
    except (zstd.ZstdError, msgspec.MsgspecError, IndexError) as error:
        raise sqlite3.DatabaseError(str(error)) from error


class FeedStore:
    """The file of messages. Call `open` before use.

    Messages are written in order and never change; writing them again is harmless.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._database: Database | None = None

    def open(self) -> None:
        """Open the file, or create it if it is missing or damaged. Idempotent."""
        try:
            self._connect()
        except sqlite3.DatabaseError:
            self.clear()

    def close(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None

    def clear(self) -> None:
        """Delete all messages."""
        self.close()
        remove_derived(self._path)
        self._connect()

    def append(self, messages: Sequence[FeedMessage]) -> None:
        """Store messages in one transaction, then pack the oldest ones if there are too many."""
        with self._opened.atomic():
            rows = (
                {"cursor": message.cursor, "time_ns": message.time_ns, "message": msgspec.msgpack.encode(message)}
                for message in self._store_labels(messages)
            )
            self._loose.insert_all(rows, replace=True)
        surplus = self._loose.count - LOOSE_MESSAGES
        while surplus >= PACK_MESSAGES:
            surplus -= self._pack_oldest()

    def append_packed(self, messages: Sequence[FeedMessage]) -> None:
        """Store old messages in packs.

        Used when a long log is folded again: one row per message, packed right afterwards, would take longer than the
        fold.
        """
        if self._loose.count:
            self.append(messages)
            return
        with self._opened.atomic():
            remaining = self._store_labels(messages)
            while pack := first_messages(remaining[:PACK_MESSAGES], PACK_BYTES):
                self._packs.insert(_pack(pack), replace=True)
                del remaining[: len(pack)]

    def _store_labels(self, messages: Sequence[FeedMessage]) -> list[FeedMessage]:
        """Store the large labels that are new, and return the messages as they are stored."""
        stripped, large = split_labels(messages)
        for digest, labels in large.items():
            if not self._labels.count_where("digest = ?", [digest]):
                self._labels.insert({"digest": digest, "labels": msgspec.msgpack.encode(labels.values)})
        return stripped

    def head(self) -> int:
        """Return the last cursor, 0 if there is none."""
        [packed] = self._packs.rows_where(select="max(last) AS cursor")
        [loose] = self._loose.rows_where(select="max(cursor) AS cursor")
        return int(max(packed["cursor"] or 0, loose["cursor"] or 0))

    def first_since(self, time_ns: int) -> int:
        """Return the lowest cursor of a message at or after a time; the next free cursor if there is none."""
        packed = self._first_pack("last_ns >= ?", time_ns)
        if packed:
            return min(message.cursor for message in packed if message.time_ns >= time_ns)
        [row] = self._loose.rows_where("time_ns >= ?", [time_ns], select="min(cursor) AS cursor")
        return int(row["cursor"]) if row["cursor"] is not None else self.head() + 1

    def read(self, after: int, bytes_max: int) -> list[FeedMessage]:
        """Return the `first_messages` after a cursor, in order; an empty list only if there are no more."""
        packed = [message for message in self._first_pack("last > ?", after) if message.cursor > after]
        stored = first_messages(packed, bytes_max) or self._read_loose(after, bytes_max)
        return first_messages(_with_labels(self._opened, stored), bytes_max)

    def _read_loose(self, after: int, bytes_max: int) -> list[FeedMessage]:
        query = "SELECT message FROM messages WHERE cursor > ? ORDER BY cursor LIMIT ?"
        with contextlib.closing(self._opened.execute(query, [after, PACK_MESSAGES])) as rows:
            return first_messages((_MESSAGE_DECODER.decode(data) for (data,) in rows), bytes_max)

    def _first_pack(self, where: str, value: int) -> list[FeedMessage]:
        """Return the messages of the oldest matching pack; none if no pack matches."""
        rows = list(self._packs.rows_where(where, [value], order_by="last", select="messages", limit=1))
        return _unpack(rows[0]["messages"]) if rows else []

    def _pack_oldest(self) -> int:
        """Move loose messages into one pack, and return their number."""
        messages = self._read_loose(-1, PACK_BYTES)
        with self._opened.atomic():
            self._packs.insert(_pack(messages), replace=True)
            self._loose.delete_where("cursor <= ?", [messages[-1].cursor])
        return len(messages)

    def _connect(self) -> None:
        if self._database is not None:
            return
        database = open_derived(self._path)
        try:
            for name, columns in _TABLES.items():
                database.table(name).create(columns, pk=next(iter(columns)), not_null=columns, if_not_exists=True)
            self._loose = database.table("messages")
            self._packs = database.table("packed")
            self._labels = database.table("labels")
            self._loose.create_index(["time_ns", "cursor"], "messages_by_time", if_not_exists=True)
        except BaseException:
            with contextlib.suppress(sqlite3.Error):
                database.close()
            raise
        self._database = database

    @property
    def _opened(self) -> Database:
        assert self._database is not None, "the feed store is not open"
        return self._database


def _without_large_labels(message: FeedMessage) -> FeedMessage:
    return replace(message, labels=Labels(digest=message.labels.digest)) if message.labels.digest else message


def _with_labels(database: Database, messages: Iterable[FeedMessage]) -> Iterator[FeedMessage]:
    return join_labels(messages, lru_cache(maxsize=1)(partial(_read_labels, database)))


def _read_labels(database: Database, digest: bytes) -> Labels:
    row = database.execute("SELECT labels FROM labels WHERE digest = ?", [digest]).fetchone()
    if row is None:
        raise sqlite3.DatabaseError(f"the labels {digest.hex()} are missing")
    return Labels.of(_LABELS_DECODER.decode(row[0]))


def _pack(messages: Sequence[FeedMessage]) -> dict[str, object]:
    return {
        "last": messages[-1].cursor,
        "last_ns": max(message.time_ns for message in messages),
        "messages": zstd.compress(msgspec.msgpack.encode(messages), PACK_LEVEL),
    }


def _unpack(data: bytes) -> list[FeedMessage]:
    try:
        return _PACK_DECODER.decode(zstd.decompress(data))
    except (zstd.ZstdError, msgspec.MsgspecError) as error:
        raise sqlite3.DatabaseError(f"packed messages cannot be read: {error}") from error
