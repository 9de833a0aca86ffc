"""Reads the last output of a container from its log files, which are in the same data root as the engine's log.

It reads the formats `json-file` and `local`. The result is empty if there is no such file (a copy of events.db, a
removed container, another log driver), or if it may not be read.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from engine.aggregates.container.log_options import reads_from_cache
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.logging.files import log_file
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.rfc3339 import fixed_time_of

NUMBER_BITS = 63
TAIL_BYTES = 1 << 16
LENGTH_MAX = 160
MARGIN_NS = 2 * SECOND_NS
"""Output may be written this much later than the exit."""


class Line(msgspec.Struct, frozen=True):
    """A line of output, with its time in RFC 3339 and UTC."""

    log: str = ""
    time: str = ""


def last_output(
    data_root: Path,
    state: ContainerState,
    *,
    since_ns: int = 0,
    until_ns: int,
    count: int,
    next_start_ns: int | None = None,
) -> tuple[str, ...]:
    """Return a container's last `count` lines of output between two times, oldest first, without empty lines.

    A repeated line, as in a restart loop, is returned once. Lines up to `MARGIN_NS` after `until_ns` are included, but
    never lines after `next_start_ns`, which belong to the next run.

    Only the last `TAIL_BYTES` of the two newest log files are searched, and lines are cut at `LENGTH_MAX` characters.
    """
    log = state.host.log_config
    folder = str(data_root / "containers" / state.container_id)
    file = log_file(log.type, cached=reads_from_cache(log), folder=folder, container_id=state.container_id)
    if file is None:
        return ()
    decode = _json_lines if file.format == "json-file" else _local_lines
    latest = fixed_time_of(until_ns + MARGIN_NS if next_start_ns is None else min(until_ns + MARGIN_NS, next_start_ns))
    earliest = fixed_time_of(since_ns)
    lines: list[str] = []
    for path in (f"{file.path}.1", file.path):
        lines += [
            line.log.rstrip() for line in decode(_tail(path)) if earliest <= line.time <= latest and line.log.strip()
        ]
    # A progress bar overwrites its line again and again, so only the last text counts.
    newest = list(dict.fromkeys(text.rpartition("\r")[2][:LENGTH_MAX] for text in reversed(lines)))[:count]
    return tuple(reversed(newest))


def _tail(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - TAIL_BYTES))
            return file.read()
    except OSError:
        return b""


def _json_lines(data: bytes) -> Iterator[Line]:
    for line in data.splitlines():
        try:
            yield msgspec.json.decode(line, type=Line)
        except msgspec.MsgspecError, UnicodeDecodeError:
            continue  # the first line is usually incomplete


def _local_lines(data: bytes) -> Iterator[Line]:
    """Decode entries from the end, because each is between two copies of its length."""
    entries: list[bytes] = []
    end = len(data)
    while end > 8:
        size = int.from_bytes(data[end - 4 : end])
        start = end - 8 - size
        if start < 0 or int.from_bytes(data[start : start + 4]) != size:
            break
        entries.append(data[start + 4 : end - 4])
        end = start
    for entry in reversed(entries):
        try:
            fields = dict(_fields(entry))
        except IndexError:
            continue
        time_ns = fields.get(2, 0)
        text = fields.get(3, b"")
        if isinstance(time_ns, int) and isinstance(text, bytes):
            yield Line(text.decode(errors="replace"), fixed_time_of(time_ns))


def _fields(message: bytes) -> Iterator[tuple[int, int | bytes]]:
    """Decode a protobuf message that has numbers and strings."""
    at = 0
    while at < len(message):
        key, at = _varint(message, at)
        value, at = _varint(message, at)
        if key & 7 == 2:
            yield key >> 3, message[at : at + value]
            at += value
        else:
            yield key >> 3, value


def _varint(message: bytes, at: int) -> tuple[int, int]:
    value = shift = 0
    while True:
        byte = message[at]
        value |= (byte & 0x7F) << shift
        at = at + 1
        shift = shift + 7
        if byte < 0x80:
            return value, at
        if shift > NUMBER_BITS:
            raise IndexError("a number of more than 64 bits")
