"""Reads the log by position, from the archive and from events.db, as `eventsourcing` reads an application sequence.

A notification's id is the event's position. Ids have gaps only where retention removed events from the archive.
"""

import contextlib
import itertools
import sqlite3
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import override
from urllib.parse import quote

from eventsourcing.persistence import Notification, PersistenceError
from eventsourcing.sqlite import SQLiteApplicationRecorder, SQLiteDatastore

from engine.eventlog.archive.segment import Row, SegmentError
from engine.eventlog.archive.store import FOLDER, Archive
from engine.eventlog.mapper import to_notifications
from engine.eventlog.sqlite import position_when_full, translated
from engine.lib.errors import DriverError

PAGE_BYTES = 4 << 20
"""A page of events ends when it has this many bytes, also if a reader has asked for more events."""


class DamageDetectedError(DriverError):
    """Stored events do not match their hashes, or a segment cannot be read."""

    @classmethod
    def describing(cls, operation: str, damage: object) -> DamageDetectedError:
        return cls(operation, f"the log is damaged: {damage} (see `replay verify`)")


@contextlib.contextmanager
def log_errors(operation: str) -> Iterator[None]:
    """Convert the errors of SQLite, of `eventsourcing` and of segments to DriverError."""
    with translated(operation):
        try:
            yield
        except SegmentError as error:
            raise DamageDetectedError.describing(operation, error) from error
        except PersistenceError as error:
            cause = error.args[0] if error.args else error
            raise cause if isinstance(cause, sqlite3.Error) else sqlite3.OperationalError(str(error)) from error


class ArchiveAwareRecorder(SQLiteApplicationRecorder):
    """The library's SQLite recorder, with notifications that begin in the archive and continue in the table.

    Its methods block, may be called in any thread, and raise DriverError.

    Attributes:
        archive: Positions up to its floor are read only from there.
    """

    def __init__(self, datastore: SQLiteDatastore, archive: Archive) -> None:
        super().__init__(datastore)
        self.archive = archive

    @override
    def select_notifications(
        self,
        start: int | None,
        limit: int,
        stop: int | None = None,
        topics: Sequence[str] = (),
        *,
        inclusive_of_start: bool = True,
        bytes_max: int = sys.maxsize,
    ) -> Sequence[Notification]:
        """Select as the library does, but stop after the event with which the result reaches `bytes_max`."""
        first = (start or 0) + (0 if inclusive_of_start else 1)
        last = sys.maxsize if stop is None else stop
        with log_errors("read the log"):
            while True:
                floor = self._archive_floor()
                rows = self.archive.rows(first, min(floor, last)) if first <= floor else ()
                matching_rows = (row for row in rows if not topics or row[3] in topics)
                notifications = to_notifications(_until_full(itertools.islice(matching_rows, limit), bytes_max))
                remaining = limit - len(notifications)
                bytes_left = bytes_max - sum(len(notification.state) for notification in notifications)
                if not remaining or last <= floor or bytes_left <= 0:
                    return notifications
                first_row = max(first, floor + 1)
                with self.datastore.transaction(commit=False) as cursor:
                    last_row = min(last, position_when_full(cursor.sqlite_cursor, first_row, remaining, bytes_left))
                notifications += super().select_notifications(first_row, remaining, last_row, topics)
                # If a segment was added meanwhile, its rows may have left the table before they were selected.
                if self._archive_floor() == floor:
                    return notifications

    def _archive_floor(self) -> int:
        return self.archive.floor


def _until_full(rows: Iterable[Row], bytes_max: int) -> Iterator[Row]:
    for row in rows:
        yield row
        bytes_max -= len(row[4])
        if bytes_max <= 0:
            return


class ReadOnlyRecorder(ArchiveAwareRecorder):
    """Selects the notifications of a log that another process may be writing and archiving. Call `close` at the end.

    Args:
        path: The log's events.db.
    """

    def __init__(self, path: Path) -> None:
        self._uri = f"file:{quote(str(path))}?mode=ro"
        super().__init__(SQLiteDatastore(self._uri, originator_id_type="text"), Archive(path.parent / FOLDER))

    def load_manifest(self) -> None:
        """Update `archive` from the log's file.

        Raises:
            DriverError: The manifest cannot be read.
        """
        with log_errors("read the log"), contextlib.closing(sqlite3.connect(self._uri, uri=True)) as connection:
            connection.execute("BEGIN")
            self.archive.read_manifest(connection)

    def close(self) -> None:
        self.datastore.close()

    @override
    def _archive_floor(self) -> int:
        self.load_manifest()
        return self.archive.floor
