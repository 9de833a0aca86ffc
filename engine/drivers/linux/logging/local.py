"""The driver local: converts its options for the writer, and finds and decodes its entries.

linux/supervisor/logs/local.py has the format. Caches of other drivers have the same one.
"""

import struct
from collections.abc import Iterator, Mapping
from typing import IO, Any

from msgspec.structs import replace

from engine.aggregates.container import log_options
from engine.aggregates.values.logging.subject import LogSubject, file_attributes
from engine.drivers.interfaces.logs import LogEntry
from engine.drivers.interfaces.runtime import LogSpec
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.supervisor.logs import local as writer
from engine.lib.errors import DriverError
from engine.lib.gocompat import strconv
from engine.lib.gocompat.rfc3339 import fixed_time_of
from engine.lib.gocompat.units import decimal_bytes

MAX_SIZE_BYTES = 20 << 20
MAX_FILES = 5
ENTRY_BYTES_MAX = 1_000_000
"""As in moby's reader, a longer entry is invalid."""
_LENGTH = struct.Struct(">I")
_BLOCK_BYTES = 1 << 16
_FRAMING_BYTES = 2 * _LENGTH.size


def plan(log: LogSpec) -> dict[str, Any]:
    return _plan(log.path, log.subject.config, log.subject)


LOCAL = LinuxLogDriver(log_options.LOCAL, plan)


def cache_plan(log: LogSpec) -> dict[str, Any] | None:
    """Return the plan of the cache for `docker logs`. Its options are those of `local` with the prefix `cache-`."""
    if not log.cache_path:
        return None
    options = {
        name.removeprefix("cache-"): value for name, value in log.subject.config.items() if name.startswith("cache-")
    }
    return _plan(log.cache_path, options, log.subject)


def _plan(path: str, options: Mapping[str, str], subject: LogSubject) -> dict[str, Any]:
    attributes = file_attributes(subject)
    return {
        "driver": "local",
        "path": path,
        "max_size": decimal_bytes(options["max-size"]) if "max-size" in options else MAX_SIZE_BYTES,
        "max_files": int(options.get("max-file", MAX_FILES)),
        "compress": strconv.boolean(options.get("compress", "true")),
        "attrs": b"".join(_attribute(name, value) for name, value in attributes.items()),
    }


def _attribute(name: str, value: str) -> bytes:
    encoded = writer.text(b"\x0a", name.encode()) + writer.text(b"\x12", value.encode())
    return b"\x32" + writer.varint(len(encoded)) + encoded


class LocalFormat:
    """Decodes the bytes of one reader's files, in order.

    Entries that were written together differ only in their line. The bytes before and after the line of the last entry
    (source and time; attributes) are kept, and equal bytes are not decoded again. For the output of a busy
    container, that takes 2 µs for each line instead of 10.
    """

    def __init__(self) -> None:
        self._rest = b""
        self._last_prefix = b""
        self._last_stream_and_time: tuple[str, str] = ("", "")
        self._attrs_by_suffix: dict[bytes, Mapping[str, str] | None] = {b"": None}

    def begin(self) -> None:
        """Start another file, and drop an incomplete entry of the previous one."""
        self._rest = b""

    def entries(self, data: bytes) -> list[LogEntry]:
        data = self._rest + data if self._rest else data
        entries: list[LogEntry] = []
        position = 0
        while True:
            size = _size_at(data, position)
            if size is None:
                break
            if size <= 0:  # No entry is empty, but a power cut can leave zeros.
                position = _resume(data, position + 1)
                continue
            start = position + _LENGTH.size
            entry = self._decode_like_last(data, start, start + size) or self._entry(data[start : start + size])
            if entry is not None:
                entries.append(entry)
            position += size + _FRAMING_BYTES
        self._rest = data[position:]
        return entries

    def plugin_entries(self, data: bytes) -> list[LogEntry]:
        """Decode what a log plugin returns: entries without their trailing length, whose lines may have their newline.

        Raises:
            DriverError: An entry is too long.
        """
        data = self._rest + data
        position = 0
        entries = []
        while (start := position + _LENGTH.size) <= len(data):
            (size,) = _LENGTH.unpack_from(data, position)
            if size > ENTRY_BYTES_MAX:
                raise DriverError("read logs", f"error decoding log message: an entry of {size} bytes")
            if start + size > len(data):
                break
            position = start + size
            if entry := self._entry(data[start:position]):
                entries.append(replace(entry, log=entry.log[:-1]) if entry.log.endswith("\n\n") else entry)
        self._rest = data[position:]
        return entries

    def _decode_like_last(self, data: bytes, start: int, end: int) -> LogEntry | None:
        """Decode by comparison with the last entry; None if that is not possible."""
        prefix = self._last_prefix
        if not prefix or not data.startswith(prefix, start):
            return None
        position = start + len(prefix)
        size = data[position]
        position += 1
        if size > 0x7F:
            size, position = size & 0x7F | data[position] << 7, position + 1
            if size >= 1 << 14:
                return None
        suffix = data[position + size : end]
        if suffix not in self._attrs_by_suffix:
            return None
        stream, timestamp = self._last_stream_and_time
        return LogEntry(
            data[position : position + size].decode(errors="surrogateescape") + "\n",
            stream,
            timestamp,
            self._attrs_by_suffix[suffix],
        )

    def _entry(self, data: bytes) -> LogEntry | None:
        """Decode one entry; None if it is not a valid LogEntry."""
        stream = ""
        time_ns = 0
        line = b""
        partial = False
        last = False
        prefix = b""
        suffix = data
        attrs: dict[str, str] = {}
        try:
            for number, value, start, end in fields(data):
                match number, value:
                    case 1, bytes():
                        stream = value.decode()
                    case 2, int():
                        time_ns = value if value < 1 << 63 else 0
                    case 3, bytes():
                        line = value
                        prefix = data[: start + 1]
                        suffix = data[end:]
                    case 4, int():
                        partial = bool(value)
                    case 5, bytes():
                        last = any(number == 1 and value for number, value, _, _ in fields(value))
                    case 6, bytes():
                        pair = {number: value for number, value, _, _ in fields(value) if isinstance(value, bytes)}
                        attrs[pair.get(1, b"").decode()] = pair.get(2, b"").decode()
        except ValueError, IndexError:
            return None
        timestamp = fixed_time_of(time_ns)
        if not partial and prefix:
            self._last_prefix = prefix
            self._last_stream_and_time = (stream, timestamp)
            self._attrs_by_suffix = {b"": None, suffix: attrs or None}
        text = line.decode(errors="surrogateescape")
        return LogEntry(text if partial and not last else text + "\n", stream, timestamp, attrs or None)

    @staticmethod
    def seek_last(file: IO[bytes], lines: int, end: int) -> int:
        """Go to the start of the last `lines` entries before `end`.

        Returns how many there are, at most `lines`. Skips an incomplete entry at the end, and ignores entries before
        invalid data.
        """
        position = end
        count = 0
        window = _BackwardWindow(file)
        while count < lines and position >= _FRAMING_BYTES:
            size = window.length_at(position - _LENGTH.size)
            start = position - size - _FRAMING_BYTES
            if not 0 <= size <= ENTRY_BYTES_MAX or start < 0 or window.length_at(start) != size:
                if count:
                    break
                return _seek_from_start(file, lines, end)
            position = start
            count += 1
        file.seek(position)
        return count

    @staticmethod
    def first_time(head: bytes) -> str:
        """Return the time of the first entry; "" if it cannot be decoded."""
        entries = LocalFormat().entries(head)
        return entries[0].time if entries else ""


class _BackwardWindow:
    """Reads the lengths of entries from the end of a file towards its start, with one system call for each block."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._start = 0
        self._block = b""

    def length_at(self, position: int) -> int:
        """Return -1 if the file ends before."""
        if not self._start <= position <= self._start + len(self._block) - _LENGTH.size:
            self._start = max(0, position + _LENGTH.size - _BLOCK_BYTES)
            self._file.seek(self._start)
            self._block = self._file.read(position + _LENGTH.size - self._start)
            if self._start + len(self._block) < position + _LENGTH.size:
                return -1
        return int(_LENGTH.unpack_from(self._block, position - self._start)[0])


def _seek_from_start(file: IO[bytes], lines: int, end: int) -> int:
    # The end is damaged: count complete entries from the beginning.
    starts: list[int] = []
    position = 0
    while position + _FRAMING_BYTES <= end:
        size = _length(file, position)
        after = position + size + _FRAMING_BYTES
        if size > ENTRY_BYTES_MAX or after > end or _length(file, after - _LENGTH.size) != size:
            break
        starts.append(position)
        position = after
    last_starts = starts[-lines:] if lines else []
    file.seek(last_starts[0] if last_starts else end)
    return len(last_starts)


def _length(file: IO[bytes], position: int) -> int:
    file.seek(position)
    data = file.read(_LENGTH.size)
    return int(_LENGTH.unpack(data)[0]) if len(data) == _LENGTH.size else -1


def _size_at(data: bytes, position: int) -> int | None:
    """Return the size of the entry at this position; None if it is incomplete, -1 if it is invalid."""
    start = position + 4
    length = data[position:start]
    size = int.from_bytes(length)
    after = start + size
    if size <= ENTRY_BYTES_MAX and data[after : after + 4] == length and len(length) == 4:
        return size
    if len(length) < 4 or (size <= ENTRY_BYTES_MAX and len(data) - after < 4):
        return None
    return -1


def _resume(data: bytes, position: int) -> int:
    """Find the next entry: its length, followed by `source`, which moby and this engine write first."""
    while True:
        index = data.find(b"\x0a\x06std", position + _LENGTH.size)
        if index < 0:
            return max(position, len(data) - 8)
        size = _size_at(data, index - _LENGTH.size)
        if size is None or size >= 0:
            return index - _LENGTH.size
        position = index


def fields(data: bytes) -> Iterator[tuple[int, int | bytes, int, int]]:
    """Yield the fields of a protobuf message: number, value (varint or length-delimited), start and end.

    Invalid data raises ValueError or IndexError.
    """
    position = 0
    size = len(data)
    while position < size:
        begin = position
        key = data[position]
        position += 1
        value = shift = 0
        while True:
            byte = data[position]
            position += 1
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                break
            shift += 7
            if shift > 63:
                raise ValueError("a number is too long")
        if key & 7 == 0:
            yield key >> 3, value, begin, position
        elif key & 7 == 2:
            if position + value > size:
                raise ValueError("longer than the message")
            position += value
            yield key >> 3, data[position - value : position], begin, position
        else:
            raise ValueError(f"wire type {key & 7}")
