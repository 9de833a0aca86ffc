"""Opens and removes the SQLite files of derived data: views.db and views-events.db."""

from __future__ import annotations

import sqlite3
from pathlib import Path

from sqlite_utils import Database


def open_derived(path: Path) -> Database:
    """Open or create a database that can be rebuilt from the log, so that its commits need not wait for the disk.

    Any thread may use the result, one at a time.

    Raises:
        sqlite3.DatabaseError: The file is damaged or cannot be opened.
    """
    connection = sqlite3.connect(path, check_same_thread=False)
    try:
        database = Database(connection, execute_plugins=False)
        database.enable_wal()
        database.execute("PRAGMA synchronous=OFF")
        database.execute("PRAGMA cache_size=-96")  # KiB; the kernel caches the pages as well
    except BaseException:
        connection.close()
        raise
    return database


def remove_derived(path: Path) -> None:
    """Remove a closed database with its write-ahead log."""
    for suffix in ("", "-wal", "-shm"):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
