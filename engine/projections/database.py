"""Opens and removes the SQLite files of derived data: views.db and views-events.db."""

import contextlib
import sqlite3
from pathlib import Path

from sqlite_utils import Database

from engine.lib.wal_index import prepare_wal_index


def open_derived(path: Path) -> Database:
    """Open or create a database that can be rebuilt from the log, so that its commits need not wait for the disk.

    Any thread may use the result, one at a time.

    Raises:
        sqlite3.DatabaseError: The file is damaged or cannot be opened.
    """
    _close_to_others(path)
    prepare_wal_index(path)
    connection = sqlite3.connect(path, check_same_thread=False)
    try:
        database = Database(connection, execute_plugins=False)
        database.execute("PRAGMA journal_mode=WAL").fetchall()  # A full disk is reported only after the last row.
        database.execute("PRAGMA synchronous=OFF")
        database.execute("PRAGMA cache_size=-96")  # KiB; the kernel caches the pages as well
    except BaseException:
        connection.close()
        raise
    return database


def remove_derived(path: Path) -> None:
    """Remove a closed database with its write-ahead log."""
    for file in _files_of(path):
        file.unlink(missing_ok=True)


def _close_to_others(path: Path) -> None:
    """Give the files the mode 0600, because SQLite would use the umask. If they cannot be opened, SQLite says so."""
    with contextlib.suppress(OSError):
        if not path.exists():
            path.touch(0o600)
        for file in _files_of(path):
            file.chmod(0o600)


def _files_of(path: Path) -> list[Path]:
    return [Path(f"{path}{suffix}") for suffix in ("", "-wal", "-shm")]
