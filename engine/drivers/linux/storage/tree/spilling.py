"""What workers remember about the files of a tree, in bounded memory: a tree may have millions of them.

A table is a dictionary while it is small. Then it spills into a temporary SQLite database: a file without a name, in
the directory that SQLITE_TMPDIR names. A worker without such a directory has an empty value there, and never spills.
Standard library only, because workers import it.
"""

import errno
import os
from collections.abc import Iterator
from itertools import chain, islice

MEMORY_BYTES_MAX = 6 << 20
"""The memory of one table: enough for 20,000 files. After the spill, SQLite's page cache takes 2 MiB."""
NAMES_MAX = 20_000
"""The names of one directory that are sorted in memory."""
_ITEM_BYTES = 120


class Table:
    """A mapping of bytes to bytes. All methods raise OSError if the disk fails."""

    def __init__(self) -> None:
        self._items: dict[bytes, bytes] = {}
        self._size = 0
        self._database: _Database | None = None

    def get(self, key: bytes) -> bytes | None:
        if self._database is None:
            return self._items.get(key)
        rows = self._database.run("SELECT key, value FROM items WHERE key = ?", key)
        return rows[0][1] if rows else None

    def __setitem__(self, key: bytes, value: bytes) -> None:
        if self._database is not None:
            self._database.run("REPLACE INTO items VALUES (?, ?)", key, value)
            return
        if key in self._items:
            self.pop(key)
        self._items[key] = value
        self._size += _ITEM_BYTES + len(key) + len(value)
        if self._size > MEMORY_BYTES_MAX and os.environ.get("SQLITE_TMPDIR") != "":
            self._database = _Database()
            items, self._items = self._items, {}
            for spilled_key, spilled_value in items.items():
                self[spilled_key] = spilled_value

    def pop(self, key: bytes) -> bytes | None:
        """Remove a key. Returns its value; None if it was missing."""
        value = self.get(key)
        if value is None:
            return None
        if self._database is None:
            del self._items[key]
            self._size -= _ITEM_BYTES + len(key) + len(value)
        else:
            self._database.run("DELETE FROM items WHERE key = ?", key)
        return value

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value), sorted by key."""
        if self._database is None:
            yield from sorted(self._items.items())
            return
        lowest = b""
        while rows := self._database.run("SELECT key, value FROM items WHERE key >= ? ORDER BY key LIMIT 32", lowest):
            yield from rows
            lowest = rows[-1][0] + b"\0"


def sorted_names(directory: int | bytes) -> Iterator[bytes]:
    """Return the names in a directory, given as an fd or a path, as they are now. Raises OSError."""
    with os.scandir(directory) as entries:
        names = (os.fsencode(entry.name) for entry in entries)
        first = sorted(islice(names, NAMES_MAX))
        if len(first) < NAMES_MAX:
            return iter(first)
        table = Table()
        for name in chain(first, names):
            table[name] = b""
    return (name for name, _ in table.items())


def inode_of(status: os.stat_result) -> bytes:
    """Return a key that is the same for all names of a file."""
    return (status.st_dev << 64 | status.st_ino).to_bytes(16)


def file_of(status: os.stat_result) -> bytes:
    """Return a key for hard links. A pool or a share that spans disks can give one inode number to different files."""
    return b"%s %d %d" % (inode_of(status), status.st_size, status.st_mtime_ns)


class _Database:
    """One transaction that is never committed. The file goes with the connection."""

    def __init__(self) -> None:
        import sqlite3  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        self._connection = sqlite3.connect("", isolation_level=None)
        self.run("PRAGMA journal_mode = OFF")
        self.run("BEGIN")
        self.run("CREATE TABLE items (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")

    def __del__(self) -> None:
        self._connection.close()

    def run(self, statement: str, *values: bytes) -> list[tuple[bytes, bytes]]:
        try:
            return self._connection.execute(statement, values).fetchall()
        except self._connection.Error as error:
            number = errno.ENOSPC if error.sqlite_errorname == "SQLITE_FULL" else errno.EIO
            raise OSError(number, os.strerror(number), "the list of files") from error
