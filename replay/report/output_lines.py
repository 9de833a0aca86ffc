"""Prepares the output of containers for the page."""

from collections.abc import Iterator
from datetime import datetime
from functools import partial
from io import BufferedIOBase

import msgspec

from engine.lib.gocompat import regexp
from engine.lib.printable import printable

LINE_LENGTH_MAX = 2000
_STDERR = 2
_TTY_LINE_BYTES_MAX = 1 << 20
"""A longer line of a terminal is split, so that output without line feeds does not fill the memory."""
_COLOUR = regexp.compile(r"\x1b\[[0-9;]*[mK]")


class OutputLine(msgspec.Struct, frozen=True):
    """A line of output.

    Attributes:
        time_ms: When it was written, in unix milliseconds; 0 if that is unknown.
    """

    time_ms: float
    text: str
    is_stderr: bool = False


def displayed(line: str) -> str:
    """Prepare a line of container output for the page: remove colour codes, and escape other control characters.

    A line that is longer than `LINE_LENGTH_MAX` is cut.
    """
    if len(line) <= LINE_LENGTH_MAX and line.isprintable():  # A search passes here with every line.
        return line
    text = printable(_COLOUR.sub("", line[:LINE_LENGTH_MAX]).rstrip("\r").expandtabs())
    rest = len(line.rstrip("\r")) - LINE_LENGTH_MAX
    return f"{text} [{rest:,} more characters are not shown or searched]" if rest > 0 else text


def parse_logs(body: BufferedIOBase, *, tty: bool) -> Iterator[OutputLine]:
    """Yield the lines of a response of `GET /containers/ID/logs?timestamps=1`."""
    for stream, data in _tty_lines(body) if tty else _frames(body):
        for line in filter(None, data.decode(errors="replace").split("\n")):
            timestamp, _, text = line.partition(" ")
            try:
                time_ms = datetime.fromisoformat(timestamp).timestamp() * 1000
            except ValueError, OverflowError:  # a logging plugin may return several lines as one message
                time_ms = 0
                text = line
            yield OutputLine(time_ms, displayed(text), stream == _STDERR)


def _tty_lines(body: BufferedIOBase) -> Iterator[tuple[int, bytes]]:
    """Like `_frames`, for a terminal, which has only one stream."""
    for line in iter(partial(body.readline, _TTY_LINE_BYTES_MAX), b""):
        yield 0, line


def _frames(body: BufferedIOBase) -> Iterator[tuple[int, bytes]]:
    """Yield the number of the stream and the data of each frame."""
    while header := body.read(8):
        yield header[0], body.read(int.from_bytes(header[4:]))
