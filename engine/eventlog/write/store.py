"""Opens the log's file through `eventsourcing`, and detects whether an error means that the log is damaged.

Owns: the components that the library uses, and the distinction between damage, problems of the disk, and bugs.
"""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Iterator
from pathlib import Path
from typing import cast

import msgspec
from eventsourcing.application import Application
from eventsourcing.persistence import InfrastructureFactory, PersistenceError
from eventsourcing.utils import Environment, EnvType

from engine.errors import DriverError, LogDamaged
from engine.eventlog.codec import LogError
from engine.eventlog.mapper import EventMapper
from engine.eventlog.write.recorder import LogFactory, LogRecorder

_DAMAGE_CODES = frozenset({sqlite3.SQLITE_ERROR, sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB})
"""SQLite's codes for a file that is not a database, inconsistent pages, and unexpected tables."""


class LogStore(Application[str]):
    """`eventsourcing`'s application with one file, our recorder and our mapper. Reads nothing from the environment."""

    name = "ishmael"

    def __init__(self, path: Path, mapper: EventMapper, recorder: type[LogRecorder] = LogRecorder) -> None:
        self._given_mapper = mapper
        self._recorder_type = recorder
        super().__init__({"SQLITE_DBNAME": str(path), "ORIGINATOR_ID_TYPE": "text"})

    @property
    def log_recorder(self) -> LogRecorder:
        assert isinstance(self.recorder, LogRecorder)
        return self.recorder

    def construct_env(self, name: str, env: EnvType | None = None) -> Environment:
        return Environment(name, dict(env or {}))

    def construct_factory(self, env: Environment) -> InfrastructureFactory:
        factory = LogFactory(env)
        factory.application_recorder_class = self._recorder_type
        return cast("InfrastructureFactory", factory)

    def construct_mapper(self) -> EventMapper:
        return self._given_mapper


@contextlib.contextmanager
def damage_reported() -> Iterator[None]:
    """Wraps the opening of a log. Raises LogDamaged if the error is caused by damage."""
    try:
        yield
    except Exception as error:
        if not _is_damage(error):
            raise
        words = str(error)
        if "the log is damaged" not in words:
            words = f"the log is damaged: {words or type(error).__name__} (see `replay verify`)"
        raise LogDamaged("open the log", words) from error


def _is_damage(error: BaseException | None) -> bool:
    """Whether the error is caused by damage of the log, and not by the disk or a bug."""
    match error:
        case None:
            return False
        case sqlite3.Error():
            return getattr(error, "sqlite_errorcode", 0) & 0xFF in _DAMAGE_CODES
        case DriverError():
            return "the log is damaged" in error.message or _is_damage(error.__cause__)
        case PersistenceError():
            return any(_is_damage(each) for each in (error.__cause__, *error.args) if isinstance(each, BaseException))
        case LogError() | AssertionError() | LookupError() | ValueError() | TypeError() | msgspec.MsgspecError():
            return True  # Events that cannot be read, or that cannot have followed each other.
        case _:
            return False
