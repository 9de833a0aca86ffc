"""Formats log entries for `docker logs`: frames or plain bytes, with timestamps and attributes if requested.

Source: moby daemon/server/httputils/write_log_stream.go.
"""

import struct
from collections.abc import Callable, Mapping
from urllib.parse import quote_plus

from engine.drivers.interfaces.logs import LogEntry
from engine.lib.gocompat.rfc3339 import fixed_time

_STREAM_NUMBERS = {"stdin": 0, "stdout": 1, "stderr": 2}
_PART_BYTES_MIN = (16 << 10) - 3
"""A long line is cut at 16 KiB, before a character. Shorter text without a newline is the end of a run's output."""


class LogRenderer:
    """Formats the batches of one response, in order.

    Args:
        multiplexed: Put each line into a frame; otherwise, for a terminal, send its bytes alone.
    """

    def __init__(self, *, multiplexed: bool, timestamps: bool = False, details: bool = False) -> None:
        self._multiplexed = multiplexed
        self._timestamps = timestamps
        self._details = details
        self._long_line_times: dict[str, str] = {}
        """By stream, when its unfinished long line began. Log shippers join the parts that have the same time."""

    def __call__(self, entries: list[LogEntry]) -> bytes:
        line: Callable[[LogEntry], bytes] = self._line if self._timestamps or self._details else _undecorated
        if not self._multiplexed:
            return b"".join([line(entry) for entry in entries])
        pack = struct.Struct(">BxxxL").pack
        pieces: list[bytes] = []
        for entry in entries:
            data = line(entry)
            pieces.append(pack(_STREAM_NUMBERS.get(entry.stream, 1), len(data)))
            pieces.append(data)
        return b"".join(pieces)

    def _line(self, entry: LogEntry) -> bytes:
        text = _undecorated(entry)
        time = self._long_line_times.pop(entry.stream, entry.time)
        if len(text) >= _PART_BYTES_MIN and not text.endswith(b"\n"):
            self._long_line_times[entry.stream] = time
        prefix = f"{fixed_time(time)} " if self._timestamps else ""
        if self._details:
            prefix += f"{attributes(entry.attrs)} "
        return prefix.encode() + text


def attributes(attrs: Mapping[str, str] | None) -> str:
    """Return `a=b,c=d`, escaped as in a query."""
    return ",".join(f"{quote_plus(key)}={quote_plus(value)}" for key, value in sorted((attrs or {}).items()))


def _undecorated(entry: LogEntry) -> bytes:
    return entry.log.encode(errors="surrogateescape")
