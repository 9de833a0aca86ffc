"""Prepares the output of containers for the page."""

import io
from collections.abc import Iterator
from datetime import datetime

import msgspec

from engine.lib.gocompat import regexp
from engine.lib.printable import printable

LINE_LENGTH_MAX = 2000
_STDERR = 2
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
    text = printable(_COLOUR.sub("", line[:LINE_LENGTH_MAX]).rstrip("\r").expandtabs())
    rest = len(line.rstrip("\r")) - LINE_LENGTH_MAX
    return f"{text} [{rest:,} more characters are not shown or searched]" if rest > 0 else text


def parse_logs(body: bytes, *, tty: bool) -> Iterator[OutputLine]:
    """Yield the lines of a response of `GET /containers/ID/logs?timestamps=1`."""
    for stream, data in [(0, body)] if tty else _frames(body):
        for line in filter(None, data.decode(errors="replace").split("\n")):
            timestamp, _, text = line.partition(" ")
            try:
                time_ms = datetime.fromisoformat(timestamp).timestamp() * 1000
            except ValueError, OverflowError:  # a logging plugin may return several lines as one message
                time_ms = 0
                text = line
            yield OutputLine(time_ms, displayed(text), stream == _STDERR)


def _frames(body: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the number of the stream and the data of each frame."""
    frames = io.BytesIO(body)
    while header := frames.read(8):
        yield header[0], frames.read(int.from_bytes(header[4:]))
