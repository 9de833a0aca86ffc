"""The log as an application of `eventsourcing`, and the errors that mean that it is damaged.

Owns: the components that the library uses, and the distinction between damage, problems of the disk, and bugs.
"""

import contextlib
import sqlite3
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import cast, override

import msgspec
from eventsourcing.application import Application
from eventsourcing.persistence import InfrastructureFactory, Notification, PersistenceError
from eventsourcing.system import NotificationLogReader
from eventsourcing.utils import Environment, EnvType

from engine.aggregates.decider import Recorded
from engine.eventlog.codec import LogError
from engine.eventlog.mapper import EventMapper
from engine.eventlog.notifications import PAGE_BYTES, DamageDetectedError
from engine.eventlog.write.recorder import LogFactory, LogRecorder
from engine.lib.errors import DriverError, LogDamaged

BATCH_EVENTS = 2048

_DAMAGE_CODES = frozenset({sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
"""SQLite's codes for a file that is not a database, inconsistent pages, and unexpected tables."""


class LogStore(Application[str]):
    """The library's application on one file, with the engine's recorder and mapper.

    It reads nothing from the environment. Its repository is not used, because aggregates are deciders (decision 35).
    """

    name = "ishmael"
    log_section_size = sys.maxsize  # callers choose the size of their pages

    def __init__(self, path: Path, mapper: EventMapper, recorder: type[LogRecorder] = LogRecorder) -> None:
        self._event_mapper = mapper
        self._recorder_type = recorder
        super().__init__({"SQLITE_DBNAME": str(path), "ORIGINATOR_ID_TYPE": "text"})

    @property
    def log_recorder(self) -> LogRecorder:
        assert isinstance(self.recorder, LogRecorder)
        return self.recorder

    def read(self, after: int, limit: int) -> list[Recorded]:
        """Return up to `limit` events after a position, from the notification log; fewer if they are large."""
        notifications = self.notification_log.select(after, limit, inclusive_of_start=False)
        return [self._event_mapper.to_domain_event(notification) for notification in notifications]

    def batches(self, after: int) -> Iterator[Sequence[Notification]]:
        """Yield all notifications after a position, in batches and not decoded."""
        reader = NotificationLogReader(self.notification_log, section_size=BATCH_EVENTS)
        return reader.select(start=after, inclusive_of_start=False)

    def history(self, stream: str, after_version: int) -> Iterator[Recorded]:
        """Yield the events of a stream after a version, a page at a time. They have no positions."""
        archived, sizes = self.log_recorder.locate_events(stream, after_version)
        yield from map(self._event_mapper.to_domain_event, archived)
        first = page_bytes = 0
        for version, size in sizes:
            first = first or version
            page_bytes += size
            if page_bytes >= PAGE_BYTES or version == sizes[-1][0]:
                yield from cast("Iterator[Recorded]", self.events.get(stream, gt=first - 1, lte=version))
                first = page_bytes = 0

    @override
    def construct_env(self, name: str, env: EnvType | None = None) -> Environment:
        return Environment(name, dict(env or {}))

    @override
    def construct_factory(self, env: Environment) -> InfrastructureFactory:
        factory = LogFactory(env)
        factory.application_recorder_class = self._recorder_type
        return cast("InfrastructureFactory", factory)

    @override
    def construct_mapper(self) -> EventMapper:
        return self._event_mapper


@contextlib.contextmanager
def damage_reported() -> Iterator[None]:
    """Surround the opening of a log, and convert the errors that are caused by damage to LogDamaged."""
    try:
        yield
    except (DamageDetectedError, LogDamaged) as error:
        raise LogDamaged("open the log", error.message) from error
    except Exception as error:
        if not _is_damage(error):
            raise
        detected = DamageDetectedError.describing("open the log", str(error) or type(error).__name__)
        raise LogDamaged("open the log", detected.message) from error


def _is_damage(error: BaseException | None) -> bool:
    """Whether the error is caused by damage of the log, and not by the disk or a bug."""
    match error:
        case None:
            return False
        case sqlite3.Error():
            return getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGE_CODES
        case DriverError():
            return _is_damage(error.__cause__)
        case PersistenceError():
            return any(
                _is_damage(cause) for cause in (error.__cause__, *error.args) if isinstance(cause, BaseException)
            )
        case LogError() | AssertionError() | LookupError() | ValueError() | TypeError() | msgspec.MsgspecError():
            return True  # Events that cannot be read, or that cannot have followed each other.
        case _:
            return False
