"""The driver local: Docker's own binary log format.

An entry is a protobuf `LogEntry` (source = 1, time_nano = 2, line = 3, partial = 4, partial_log_metadata = 5, attrs =
6). Its length, 4 bytes big-endian, is both before and after it, so that a reader can go in both directions. Source:
moby daemon/logger/local/local.go, internal/logdriver/entry.proto.

What lines of a chunk have in common is encoded once: lines of the same length have the same bytes before the text.
"""

import struct

from .files import LogFile
from .lines import ByLine

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan
    from .lines import Line

_LENGTH = struct.Struct(">I")


def varint(value: int) -> bytes:
    encoded = bytearray()
    while value > 0x7F:
        encoded.append(value & 0x7F | 0x80)
        value >>= 7
    encoded.append(value)
    return bytes(encoded)


def text(tag: bytes, value: bytes) -> bytes:
    """Encode a field of bytes; an empty one is omitted."""
    return tag + varint(len(value)) + value if value else b""


def encode(lines: list[Line], stream: bytes, now_ns: int, attrs: bytes) -> bytes:
    """Encode lines as entries. `attrs` are encoded fields that are appended to each."""
    prefix = text(b"\x0a", stream) + (b"\x10" + varint(now_ns) if now_ns else b"")
    framing_by_size: dict[int, tuple[bytes, bytes]] = {}
    pieces: list[bytes] = []
    for line, part in lines:
        size = len(line)
        framing = framing_by_size.get(size) if part is None else None
        if framing is None:
            head = prefix + (b"\x1a" + varint(size) if size else b"")
            tail = _partial(part) + attrs if part is not None else attrs
            length = _LENGTH.pack(len(head) + size + len(tail))
            framing = length + head, tail + length
            if part is None:
                framing_by_size[size] = framing
        pieces += framing[0], line, framing[1]
    return b"".join(pieces)


def _partial(part: tuple[str, int, bool]) -> bytes:
    partial_id, ordinal, last = part
    metadata = (b"\x08\x01" if last else b"") + text(b"\x12", partial_id.encode()) + b"\x18" + varint(ordinal)
    return b"\x20\x01\x2a" + varint(len(metadata)) + metadata


def entry_end(entries: bytearray, at_least: int) -> int:
    """Return the end of the first entry that reaches this position."""
    position = 0
    while position < at_least:
        position += _LENGTH.unpack_from(entries, position)[0] + 2 * _LENGTH.size
    return position


class Local(ByLine):
    """The writer of the driver local."""

    def __init__(self, spec: LogPlan, fd: int, loop: Loop, on_room: Callable[[], None]) -> None:
        super().__init__()
        self._attrs = spec["attrs"]
        self._file = LogFile(fd, spec, entry_end, on_room)

    @property
    def lost(self) -> int:
        return self._file.lost

    @property
    def full(self) -> bool:
        return self._file.full

    def take(self, stream: str, lines: list[Line], now_ns: int) -> None:
        self._file.write(encode(lines, stream.encode(), now_ns, self._attrs))

    def hurry(self) -> None:
        """Do nothing: a file is full only during a rotation or a compression."""

    def leave(self, done: Callable[[], None]) -> None:
        self._file.close(done)
