"""Port: reads the output of containers. The copier, another process, writes it."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Protocol, TypeVar

import msgspec

from engine.aggregates.values.logging.files import LogFile

T = TypeVar("T")

ALL_LINES = -1


class LogEntry(msgspec.Struct, frozen=True, gc=False):
    """One line with its newline. A partial line (longer than 16 KiB) has no newline and continues in the next entry of
    its stream. time: RFC 3339 as stored."""

    log: str = ""
    stream: str = ""
    time: str = ""
    attrs: Mapping[str, str] | None = None


class LogQuery(msgspec.Struct, frozen=True, kw_only=True):
    """tail: the number of last lines, counted before since, until and the streams are applied; ALL_LINES for all.
    since_ns, until_ns: UTC, inclusive, 0 for no bound. follow: continue with new lines until `ended` returns."""

    stdout: bool = True
    stderr: bool = True
    tail: int = ALL_LINES
    since_ns: int = 0
    until_ns: int = 0
    follow: bool = False


class Logs(Protocol):
    """Logs in files on this host: of drivers that write files, and caches of the others."""

    def read(
        self,
        log: LogFile,
        query: LogQuery,
        *,
        render: Callable[[list[LogEntry]], T],
        ended: Callable[[], Awaitable[object]] | None = None,
    ) -> AsyncGenerator[T, None]:
        """Yield entries in the order written, in batches, each converted by `render` (called in a worker thread, one
        batch after the other). The first batch is empty and comes when the files are open; removing the container has
        no effect on the reader from then on. A missing file is an empty log. Invalid lines are skipped.

        ended: returns when all output is written and no more will come. It is called again after each wait, so it must
        be cancel-safe. Only used with follow; without it, following never ends. Raises DriverError for unreadable
        files. Leave the loop with `contextlib.aclosing`, so that files are closed at once.
        """
        ...

    def plugin_decoder(self) -> Callable[[bytes], list[LogEntry]]:
        """Return a function that takes the parts of a log plugin's response in order, and raises DriverError."""
        ...
