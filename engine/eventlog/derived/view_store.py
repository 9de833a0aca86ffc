"""views.db: snapshots of projections, and where the log ended when they were saved.

A snapshot only saves time. It is used if the same code made it, if it belongs to this log (the chain hash at its
position is compared), and if its digest is right. Everything else is folded again from the log, so views.db may be
deleted. Digests are keyed (HMAC) by `views.key` beside the file, so that a snapshot cannot be forged without the key.
`replay verify` compares snapshots with the log itself.
"""

import contextlib
import hmac
import os
import secrets
import sqlite3
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from sqlite_utils import Database

from engine.projections.base import Projection
from engine.projections.database import open_derived, remove_derived

KEY_BYTES = 32


class ProjectionSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """The saved state of one projection.

    Attributes:
        chain_hash: The log's chain hash at `position`.
        fingerprint: The fingerprint of the code that made the state.
    """

    name: str
    position: int
    chain_hash: bytes
    fingerprint: str
    data: bytes


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """The last position of the log when views.db was written."""

    position: int
    chain_hash: bytes


class SavedState(NamedTuple):
    """The state of a projection, and the fingerprint of the code that made it."""

    fingerprint: str
    state: object


_VIEWS = {"name": str, "position": int, "seal": bytes, "fingerprint": str, "data": bytes, "digest": bytes}
_HEAD = {"id": int, "position": int, "seal": bytes}
_TABLES = {"views": _VIEWS, "head": _HEAD}
"""The first column of each is its key."""


class ViewStore:
    """views.db. All methods block. A damaged or missing file counts as empty and is created again at the next write."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._key = b""
        self._database: Database | None = None

    def open(self) -> None:
        """Open the file or create it. Idempotent."""
        try:
            self._open()
        except sqlite3.DatabaseError:
            self._discard()
            self._open()

    def close(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None

    def views(self) -> dict[str, ProjectionSnapshot]:
        """Return all undamaged snapshots by name."""
        rows = self._select("views")
        return {
            row["name"]: ProjectionSnapshot(
                name=row["name"],
                position=row["position"],
                chain_hash=row["seal"],
                fingerprint=row["fingerprint"],
                data=row["data"],
            )
            for row in rows
            if _is_complete(row, _VIEWS) and self._digest(row["name"], row["position"], row["data"]) == row["digest"]
        }

    def head(self) -> Head | None:
        for row in self._select("head"):
            if _is_complete(row, _HEAD):
                return Head(position=row["position"], chain_hash=row["seal"])
        return None

    def save(self, head: Head, views: Mapping[str, SavedState]) -> None:
        """Encode and store everything in one transaction. Blocking, to be run in a thread. Raises sqlite3.Error."""
        with self._opened.atomic():
            for name, view in views.items():
                data = msgspec.msgpack.encode(view.state)
                digest = self._digest(name, head.position, data)
                self._update("views", name, head.position, head.chain_hash, view.fingerprint, data, digest)
            self._update("head", 1, head.position, head.chain_hash)

    def _update(self, table: str, *row: object) -> None:
        # If an updated row keeps its size, SQLite writes only the pages that differ. A replaced row is written whole.
        record = dict(zip(_TABLES[table], row, strict=True))
        self._opened.table(table).upsert(record, pk=next(iter(record)))

    def clear(self) -> None:
        """Delete everything, because the log is not the one that these snapshots belong to."""
        self.close()
        self._discard()
        self._open()

    @property
    def _opened(self) -> Database:
        assert self._database is not None, "the view store is not open"
        return self._database

    def _open(self) -> None:
        if self._database is not None:
            return
        self._key = _load_key(self._path.with_suffix(".key"))
        database = open_derived(self._path)
        try:
            for name, columns in _TABLES.items():
                database.table(name).create(columns, pk=next(iter(columns)), if_not_exists=True)
        except BaseException:
            database.close()
            raise
        self._database = database

    def _digest(self, name: str, position: int, data: bytes) -> bytes:
        return hmac.digest(self._key, b"%s\0%d\0" % (name.encode(), position) + data, "sha256")

    def _discard(self) -> None:
        self.close()
        remove_derived(self._path)

    def _select(self, table: str) -> list[dict[str, Any]]:
        """Return all rows. A damaged file is replaced by an empty one."""
        try:
            return list(self._opened.table(table).rows_where(select=", ".join(_TABLES[table])))
        except sqlite3.DatabaseError:
            self.clear()
            return []


def _is_complete(row: Mapping[str, object], columns: Mapping[str, type]) -> bool:
    """Whether all columns have values. After a power failure, SQLite can read an empty sector as a row of nulls."""
    return all(isinstance(row[name], kind) for name, kind in columns.items())


ChainHashAt = Callable[[int], bytes | None]


def restore(
    projections: Sequence[Projection], store: ViewStore, *, fingerprints: Mapping[str, str], chain_hash_at: ChainHashAt
) -> dict[str, int]:
    """Load the snapshots of all projections, and return the position of each; 0 for one that starts empty.

    `fingerprints` has those of the current code, by projection.
    """
    views = store.views()
    return {
        projection.name: _restore_projection(projection, views, fingerprints[projection.name], chain_hash_at)
        for projection in projections
    }


def _restore_projection(
    projection: Projection, views: Mapping[str, ProjectionSnapshot], fingerprint: str, chain_hash_at: ChainHashAt
) -> int:
    view = views.get(projection.name)
    if view is not None and view.fingerprint == fingerprint and chain_hash_at(view.position) == view.chain_hash:
        with contextlib.suppress(Exception):
            projection.restore(view.data)
            return view.position
    projection.reset()
    return 0


def _load_key(path: Path) -> bytes:
    """Return the key of the digests, which is created on first use with mode 0600.

    A damaged key is replaced, which invalidates all snapshots.
    """
    with contextlib.suppress(FileNotFoundError):
        key = path.read_bytes()
        if len(key) == KEY_BYTES:
            return key
        path.unlink()
    key = secrets.token_bytes(KEY_BYTES)
    with os.fdopen(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600), "wb") as file:
        file.write(key)
    return key
