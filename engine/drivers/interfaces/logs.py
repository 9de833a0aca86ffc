"""The interface for reading the output of containers. The copier, another process, writes it."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Protocol

import msgspec

from engine.aggregates.values.logging.files import LogFile
from engine.lib.concurrency.quotas import Charge

ALL_LINES = -1
BeforeLastRead = Callable[[], Awaitable[object]]


class LogEntry(msgspec.Struct, frozen=True, gc=False):
    """One line of output.

    Attributes:
        log: The line with its newline. A part of a line longer than 16 KiB has none, and continues in the next entry of
            its stream. If the driver stores bytes that are not UTF-8, they are escaped with `surrogateescape`.
        time: The entry's time in RFC 3339, as stored.
    """

    log: str = ""
    stream: str = ""
    time: str = ""
    attrs: Mapping[str, str] | None = None


class LogQuery(msgspec.Struct, frozen=True, kw_only=True):
    """The entries that a client asks for.

    Attributes:
        tail: The number of last lines, counted before the times and streams are applied; or ALL_LINES.
        since_ns: The earliest time, as a Unix time in ns; inclusive; 0 for no bound.
        until_ns: The latest time, as a Unix time in ns; inclusive; 0 for no bound.
        follow: Continue with new lines until `ended` returns.
    """

    stdout: bool = True
    stderr: bool = True
    tail: int = ALL_LINES
    since_ns: int = 0
    until_ns: int = 0
    follow: bool = False


class Logs(Protocol):
    """Logs in files on this host: of drivers that write files, and caches of the others."""

    def read[T](
        self,
        log: LogFile,
        query: LogQuery,
        *,
        render: Callable[[list[LogEntry]], T],
        ended: Callable[[], Awaitable[object]] | None = None,
        before_last_read: BeforeLastRead | None = None,
        charge: Charge | None = None,
    ) -> AsyncGenerator[T]:
        """Yield entries in the order written, in batches.

        The first batch is empty and comes when the files are open; removing the container has no effect on the reader
        from then on. A missing file is an empty log, and invalid lines are skipped. Iterate inside
        `contextlib.aclosing`, so that the files are closed at once.

        Args:
            log: The current file.
            query: Selects the entries.
            render: Converts a batch. It is called in a worker thread, for one batch after the other.
            ended: Returns when all output is written and no more will come. It is called again after each wait, so it
                must be cancel-safe. Without it, following never ends.
            before_last_read: Without `follow`, also read what is appended meanwhile, call this at the end, and then
                read what is new by then. A slow reader may never get that far.
            charge: Pays for large batches. Without room in its quota they are small. An empty batch follows those
                that are paid for, so that no loop on the way to the client still refers to one.

        Raises:
            DriverError: A file cannot be read.
        """
        ...

    def plugin_decoder(self) -> Callable[[bytes], list[LogEntry]]:
        """Return a function that takes the parts of a log plugin's response in order, and raises DriverError."""
        ...
