"""views.db: checkpoints of projections, state snapshots of streams, and where the log ended when the file was
written.

A checkpoint only saves time. It is used if the same code made it, if it belongs to this log (the log's seal at its
position is compared), and if its digest is right. Everything else is folded again from the log, so views.db may be
deleted. Digests are keyed (HMAC) by `views.key` beside the file, so that a checkpoint cannot be forged without the key.
`replay verify` compares checkpoints with the log itself.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import secrets
import sqlite3
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from engine.eventlog.sqlite import SMALL_CACHE
from engine.projections.base import Projection

KEY_BYTES = 32


class ProjectionCheckpoint(msgspec.Struct, frozen=True, kw_only=True):
    """The checkpoint of one projection. seal: the log's at `position`. fingerprint: of the code that made it."""

    name: str
    position: int
    seal: bytes
    fingerprint: str
    data: bytes


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """The last position of the log when views.db was written."""

    position: int
    seal: bytes


class SavedState(NamedTuple):
    """A state to save in views.db. version: the stream's, 0 for a projection. fingerprint: of its code."""

    version: int
    fingerprint: str
    state: object


class Checkpoint(msgspec.Struct, frozen=True, kw_only=True):
    """Everything to save in views.db, as of `head`. views: by projection. snapshots: by stream. ended: streams whose
    snapshots are no longer needed."""

    head: Head
    views: Mapping[str, SavedState]
    snapshots: Mapping[str, SavedState]
    ended: tuple[str, ...]


_VIEWS = {"name": str, "position": int, "seal": bytes, "fingerprint": str, "data": bytes, "digest": bytes}
_SNAPSHOTS = {"stream": str, "version": int, "fingerprint": str, "data": bytes, "digest": bytes}
_HEAD = {"id": int, "position": int, "seal": bytes}
_TABLES = {"views": _VIEWS, "state_snapshots": _SNAPSHOTS, "head": _HEAD}
"""The first column of each is its key."""


class ViewStore:
    """views.db. All methods block. A damaged or missing file counts as empty and is created again at the next write."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._key = b""
        self._database: sqlite3.Connection | None = None
        self._reader: sqlite3.Connection | None = None
        self._snapshotted: set[str] = set()
        """Streams that have a snapshot. Most have none, and this set avoids a query for each new stream."""

    def open(self) -> None:
        """Open the file or create it. Idempotent."""
        try:
            self._open()
        except sqlite3.DatabaseError:
            self._discard()
            self._open()

    def close(self) -> None:
        for database in (self._database, self._reader):
            if database is not None:
                database.close()
        self._database = self._reader = None

    def views(self) -> dict[str, ProjectionCheckpoint]:
        """Return all undamaged checkpoints by name."""
        rows = self._query("SELECT name, position, seal, fingerprint, data, digest FROM views")
        return {
            row["name"]: ProjectionCheckpoint(**{key: row[key] for key in ProjectionCheckpoint.__struct_fields__})
            for row in rows
            if _is_whole(row, _VIEWS) and self._digest(row["name"], row["position"], row["data"]) == row["digest"]
        }

    def snapshot(self, stream: str, fingerprint: str) -> tuple[int, bytes] | None:
        """Return (version, state bytes) of a stream's snapshot, or None if there is none from the same code."""
        if stream not in self._snapshotted:
            return None
        rows = self._query("SELECT * FROM state_snapshots WHERE stream=? AND fingerprint=?", stream, fingerprint)
        for row in rows:
            if _is_whole(row, _SNAPSHOTS) and self._digest(stream, row["version"], row["data"]) == row["digest"]:
                return row["version"], row["data"]
        return None

    def head(self) -> Head | None:
        for row in self._query("SELECT * FROM head"):
            if _is_whole(row, _HEAD):
                return Head(position=row["position"], seal=row["seal"])
        return None

    def save(self, checkpoint: Checkpoint) -> None:
        """Encode and store everything in one transaction. Blocking, to be run in a thread. Raises sqlite3.Error."""
        encode = msgspec.msgpack.Encoder().encode
        head = checkpoint.head
        views = []
        for name, view in checkpoint.views.items():
            data = encode(view.state)
            digest = self._digest(name, head.position, data)
            views.append((name, head.position, head.seal, view.fingerprint, data, digest))
        snapshots = []
        for stream, fold in checkpoint.snapshots.items():
            data = encode(fold.state)
            snapshots.append((stream, fold.version, fold.fingerprint, data, self._digest(stream, fold.version, data)))
        ended = [(stream,) for stream in checkpoint.ended]
        self._snapshotted.update(checkpoint.snapshots)
        with self._opened as transaction:
            transaction.executemany("INSERT OR REPLACE INTO views VALUES (?,?,?,?,?,?)", views)
            transaction.executemany("INSERT OR REPLACE INTO state_snapshots VALUES (?,?,?,?,?)", snapshots)
            transaction.executemany("DELETE FROM state_snapshots WHERE stream=?", ended)
            transaction.execute("INSERT OR REPLACE INTO head VALUES (1,?,?)", (head.position, head.seal))

    def clear(self) -> None:
        """Delete everything, because the log is not the one that these checkpoints belong to."""
        self.close()
        self._discard()
        self._open()

    @property
    def _opened(self) -> sqlite3.Connection:
        assert self._database is not None, "the view store is not open"
        return self._database

    def _open(self) -> None:
        if self._database is not None:
            return
        self._key = _load_key(self._path.with_suffix(".key"))
        database = self._connect()
        try:
            _create_tables(database)
            # The event loop reads snapshots while a thread writes. Each has its own connection, so neither waits.
            self._reader = self._connect()
        except BaseException:
            database.close()
            raise
        self._database = database
        self._snapshotted = {row["stream"] for row in self._query("SELECT stream FROM state_snapshots")}

    def _digest(self, name: str, position: int, data: bytes) -> bytes:
        return hmac.digest(self._key, b"%s\0%d\0" % (name.encode(), position) + data, "sha256")

    def _connect(self) -> sqlite3.Connection:
        connection = sqlite3.connect(self._path, check_same_thread=False)
        try:
            # views.db can be rebuilt from the log, so commits need not wait for the disk.
            connection.execute("PRAGMA journal_mode=WAL")
            connection.execute("PRAGMA synchronous=OFF")
            connection.execute(SMALL_CACHE)
        except BaseException:
            connection.close()
            raise
        connection.row_factory = sqlite3.Row
        return connection

    def _discard(self) -> None:
        self.close()
        for suffix in ("", "-wal", "-shm"):
            Path(f"{self._path}{suffix}").unlink(missing_ok=True)

    def _query(self, statement: str, *parameters: object) -> list[dict[str, Any]]:
        try:
            reader = self._reader
            assert reader is not None, "the view store is not open"
            return [dict(row) for row in reader.execute(statement, parameters)]
        except sqlite3.DatabaseError:
            self.clear()
            return []


def _create_tables(connection: sqlite3.Connection) -> None:
    present = {name for (name,) in connection.execute("SELECT name FROM sqlite_master")}
    for name, columns in _TABLES.items():
        if name not in present:
            import sqlite_utils  # here, because it would add 50 ms and 2 MiB to every start

            sqlite_utils.Database(connection).table(name).create(columns, pk=next(iter(columns)))


def _is_whole(row: Mapping[str, object], columns: Mapping[str, type]) -> bool:
    """Whether all columns have values. After a power failure, SQLite can read an empty sector as a row of nulls."""
    return all(isinstance(row[name], kind) for name, kind in columns.items())


SealAt = Callable[[int], bytes | None]


def restore(
    projections: Sequence[Projection], store: ViewStore, *, fingerprints: Mapping[str, str], seal_at: SealAt
) -> dict[str, int]:
    """Load the checkpoints of all projections. Returns the position of each, 0 if it is empty. fingerprints: by
    projection."""
    views = store.views()
    return {
        projection.name: _restore_one(projection, views, fingerprints[projection.name], seal_at)
        for projection in projections
    }


def _restore_one(
    projection: Projection, views: Mapping[str, ProjectionCheckpoint], fingerprint: str, seal_at: SealAt
) -> int:
    view = views.get(projection.name)
    if view is not None and view.fingerprint == fingerprint and seal_at(view.position) == view.seal:
        with contextlib.suppress(Exception):
            projection.restore(view.data)
            return view.position
    projection.reset()
    return 0


def _load_key(path: Path) -> bytes:
    """Return the key of the digests; created on first use with mode 0600. A damaged key is replaced, which invalidates
    all checkpoints. Raises OSError."""
    with contextlib.suppress(FileNotFoundError):
        key = path.read_bytes()
        if len(key) == KEY_BYTES:
            return key
        path.unlink()
    key = secrets.token_bytes(KEY_BYTES)
    with os.fdopen(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600), "wb") as file:
        file.write(key)
    return key
