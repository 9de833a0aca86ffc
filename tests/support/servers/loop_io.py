"""Finds an engine that uses its data root on the event loop, where a slow disk would hold up all requests.

Python's audit hooks report every change of a file's name or attributes, and every file that is opened for writing.
SQLite reports every statement: even a query writes to the shared index of a write-ahead log.
"""

import logging
import os
import sqlite3
import sys
import traceback
from typing import Any

import trio

MESSAGE = "the event loop has used the data root"
_CHANGES = frozenset(
    f"os.{name}" for name in "chmod chown link mkdir remove rename rmdir setxattr symlink truncate utime".split()
) | {"shutil.rmtree", "sqlite3.connect"}
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_ACCEPTED = {("raft/storage.py", "entries"), ("raft/storage.py", "chain_hash_of")}
"""Raft's core cannot await. It reads the entries of one message for a manager that lags behind."""


class _Watch:
    """Logs each use of the data root by the loop's thread, from the moment at which the API is served."""

    def __init__(self) -> None:
        self._is_serving = False

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.msg, str) and record.msg.startswith("API listens on"):
            self._is_serving = True
        return True

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _CHANGES or (event == "open" and arguments[2] & _WRITE_FLAGS):
            self.check(event, *arguments[: 2 if event in ("os.link", "os.rename", "os.symlink") else 1])

    def check(self, action: str, *files: Any) -> None:
        if self._is_serving and trio.lowlevel.in_trio_task() and "--data-root" in sys.argv:
            root = sys.argv[sys.argv.index("--data-root") + 1]
            paths = [os.readlink(f"/proc/self/fd/{file}") if isinstance(file, int) else file for file in files]
            if any(os.fsdecode(path).startswith(f"{root}/") for path in paths):
                stack = [(frame.filename.rpartition("/engine/")[2], frame) for frame in traceback.extract_stack()]
                if _ACCEPTED.isdisjoint((file, frame.name) for file, frame in stack):
                    callers = [f"{file}:{frame.lineno}" for file, frame in stack if not file.startswith("/")]
                    logging.getLogger("ishmael").warning("%s: %s %s in %s", MESSAGE, action, paths[-1], callers[-4:])


def install() -> None:
    """Watch the engine that this process, or a fork of it, is going to run."""
    watch = _Watch()
    logging.getLogger("ishmael").addFilter(watch)
    sys.addaudithook(watch.audit)
    connect = sqlite3.connect

    def traced_connect(database: Any, *arguments: Any, **options: Any) -> sqlite3.Connection:
        connection: sqlite3.Connection = connect(database, *arguments, **options)
        connection.set_trace_callback(lambda _: watch.check("SQL", os.fspath(database).removeprefix("file:")))
        return connection

    def watched(function: Any) -> Any:
        def call(fd: Any) -> None:
            watch.check(function.__name__, fd if isinstance(fd, int) else fd.fileno())
            function(fd)

        return call

    # These raise no audit events.
    sqlite3.connect, os.fsync, os.fdatasync = traced_connect, watched(os.fsync), watched(os.fdatasync)  # type: ignore[assignment]
