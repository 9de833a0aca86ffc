"""The packets with which BuildKit's sessions transfer files (`fsutil`).

They are encoded and decoded by hand, because workers import only the standard library, and a build context has tens of
thousands of them. Source: tonistiigi/fsutil types/wire.proto, stat.proto.
"""

import functools
import marshal
import re  # noqa: TID251 - a worker has only the standard library; the expression matches at most ten bytes
import stat
from collections.abc import Iterable, Iterator

STAT, REQUEST, DATA, END, ERROR = range(5)
HEAD_BYTES = 5
MESSAGE_BYTES_MAX = 4 << 20
"""gRPC's default. Clients send the contents of files in pieces of 32 KiB."""

GO_DIRECTORY, GO_LINK, GO_DEVICE, GO_PIPE, GO_SOCKET = 1 << 31, 1 << 27, 1 << 26, 1 << 25, 1 << 24
GO_SETUID, GO_SETGID, GO_CHARACTER, GO_STICKY = 1 << 23, 1 << 22, 1 << 21, 1 << 20
_KINDS = (
    (GO_DIRECTORY, stat.S_IFDIR),
    (GO_LINK, stat.S_IFLNK),
    (GO_DEVICE | GO_CHARACTER, stat.S_IFCHR),
    (GO_DEVICE, stat.S_IFBLK),
    (GO_PIPE, stat.S_IFIFO),
    (GO_SOCKET, stat.S_IFSOCK),
)
_SPECIAL = ((GO_SETUID, stat.S_ISUID), (GO_SETGID, stat.S_ISGID), (GO_STICKY, stat.S_ISVTX))
_USUAL_DATA = re.compile(rb"\x08\x02\x18([\x80-\xff]{0,2}[\0-\x7f])(?:\x22([\x80-\xff]{0,2}[\0-\x7f]))?")
"""How two of three packets begin: DATA, the file's number, and the length of the data if there is any."""


class Entry:
    """The attributes of a file. `mode` is as in stat(2)."""

    __slots__ = ("device", "gid", "link", "mode", "mtime_ns", "path", "size", "uid", "xattrs")

    def __init__(self) -> None:
        self.path = b""
        self.link = b""
        self.mode = stat.S_IFREG
        self.uid = self.gid = self.size = self.mtime_ns = 0
        self.device = (0, 0)
        self.xattrs: dict[bytes, bytes] = {}

    def saved(self) -> bytes:
        """Return bytes for a table of this process. Protobuf would take ten times as long."""
        return marshal.dumps((self.path, self.link, self.mode, self.uid, self.gid, self.mtime_ns, self.xattrs))

    @classmethod
    def restored(cls, saved: bytes) -> Entry:
        """Return the entry without its size and device."""
        entry = cls()
        fields = marshal.loads(saved)  # noqa: S302 - this process has written them
        entry.path, entry.link, entry.mode, entry.uid, entry.gid, entry.mtime_ns, entry.xattrs = fields
        return entry


class Packet:
    """One message: its kind, and a file's attributes, or its number and data."""

    __slots__ = ("data", "entry", "kind", "message", "number")

    def __init__(self) -> None:
        self.kind = self.number = 0
        self.data = b""
        self.entry: Entry | None = None
        self.message = b""
        """The message as it was received, with its head."""


class PacketError(ValueError):
    """The data is not a valid packet."""


def packets(chunks: Iterable[bytes]) -> Iterator[Packet]:
    """Yield the packets of a stream of gRPC messages until its end. Raises PacketError."""
    buffer = b""
    for data in chunks:
        buffer = buffer + data if buffer else data
        position = 0
        while len(buffer) - position >= HEAD_BYTES:
            size = int.from_bytes(buffer[position + 1 : position + HEAD_BYTES], "big")
            if buffer[position] or size > MESSAGE_BYTES_MAX:
                raise PacketError("a packet is compressed or too large")
            end = position + HEAD_BYTES + size
            if end > len(buffer):
                break
            yield _packet(buffer[position:end])
            position = end
        buffer = buffer[position:]


def framed(kind: int, number: int = 0, data: bytes = b"", entry: bytes = b"") -> bytes:
    """Return a packet as a gRPC message. `entry` is a result of `encoded`."""
    body = b""
    if kind:
        body += b"\x08" + bytes((kind,))
    if entry:
        body += b"\x12" + varint(len(entry)) + entry
    if number:
        body += b"\x18" + varint(number)
    if data:
        body += b"\x22" + varint(len(data)) + data
    return b"\0" + len(body).to_bytes(4, "big") + body


def encoded(entry: Entry) -> bytes:
    """Encode an entry as protobuf."""
    parts = [_bytes(1, entry.path)]
    numbers = ((2, go_mode(entry.mode)), (3, entry.uid), (4, entry.gid), (5, entry.size), (6, entry.mtime_ns))
    parts += [_number(field, value) for field, value in numbers if value]
    if entry.link:
        parts.append(_bytes(7, entry.link))
    parts += [_number(field, value) for field, value in zip((8, 9), entry.device, strict=True) if value]
    parts += [_bytes(10, _bytes(1, name) + _bytes(2, value)) for name, value in sorted(entry.xattrs.items())]
    return b"".join(parts)


def go_mode(mode: int) -> int:
    """Convert st_mode to Go's os.FileMode."""
    kind = stat.S_IFMT(mode)
    go_kind = next((go for go, unix in _KINDS if unix == kind), 0)
    return go_kind | mode & 0o777 | sum(go for go, unix in _SPECIAL if mode & unix)


@functools.lru_cache(256)
def unix_mode(go: int) -> int:
    kind = next((unix for bits, unix in _KINDS if go & bits == bits), stat.S_IFREG)
    return kind | go & 0o777 | sum(unix for bits, unix in _SPECIAL if go & bits)


def varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _number(field: int, value: int) -> bytes:
    return varint(field << 3) + varint(value & 0xFFFF_FFFF_FFFF_FFFF)


def _bytes(field: int, value: bytes) -> bytes:
    return varint(field << 3 | 2) + varint(len(value)) + value


def _packet(message: bytes) -> Packet:
    packet = Packet()
    packet.message = message
    if usual := _USUAL_DATA.match(message, HEAD_BYTES):
        packet.kind = DATA
        packet.number = _short(usual[1])
        packet.data = message[usual.end() :]
        if len(packet.data) == _short(usual[2] or b""):
            return packet
        packet.data = b""
    for field, value in _fields(message, HEAD_BYTES):
        if field == 1:
            packet.kind = _int(value)
        elif field == 2:
            packet.entry = _entry(_raw(value))
        elif field == 3:
            packet.number = _int(value)
        elif field == 4:
            packet.data = _raw(value)
    return packet


def _short(digits: bytes) -> int:
    """Return a varint of at most three bytes."""
    value = int.from_bytes(digits, "little")
    return value & 0x7F | value >> 1 & 0x3F80 | value >> 2 & 0x1FC000


def _entry(body: bytes) -> Entry:
    entry = Entry()
    for field, value in _fields(body):
        match field:
            case 1:
                entry.path = _raw(value)
            case 2:
                entry.mode = unix_mode(_int(value))
            case 3:
                entry.uid = _int(value) & 0xFFFF_FFFF
            case 4:
                entry.gid = _int(value) & 0xFFFF_FFFF
            case 5:
                entry.size = _signed(value)
            case 6:
                entry.mtime_ns = _signed(value)
            case 7:
                entry.link = _raw(value)
            case 8:
                entry.device = _int(value), entry.device[1]
            case 9:
                entry.device = entry.device[0], _int(value)
            case 10:
                pair = dict(_fields(_raw(value)))
                entry.xattrs[_raw(pair.get(1, b""))] = _raw(pair.get(2, b""))
    return entry


def _fields(body: bytes, position: int = 0) -> Iterator[tuple[int, int | bytes]]:
    """Yield (number, value) of protobuf fields; a value is an int or bytes."""
    end = len(body)
    try:
        while position < end:
            tag = body[position]
            position += 1
            if tag > 0x7F:
                tag, position = _varint(body, position - 1)
            value = body[position]
            position += 1
            if value > 0x7F:
                value, position = _varint(body, position - 1)
            kind = tag & 7
            if kind == 0:
                yield tag >> 3, value
            elif kind == 2 and position + value <= end:
                yield tag >> 3, body[position : position + value]
                position += value
            else:
                raise PacketError("a packet is malformed")
    except IndexError:
        raise PacketError("a packet is truncated") from None


def _varint(body: bytes, position: int) -> tuple[int, int]:
    value = 0
    shift = 0
    while True:
        byte = body[position]
        position += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & 0xFFFF_FFFF_FFFF_FFFF, position
        shift += 7
        if shift > 63:
            raise PacketError("a number is too long")


def _int(value: int | bytes) -> int:
    if isinstance(value, bytes):
        raise PacketError("a field is not a number")
    return value


def _raw(value: int | bytes) -> bytes:
    if isinstance(value, int):
        raise PacketError("a field has no bytes")
    return value


def _signed(value: int | bytes) -> int:
    number = _int(value)
    return number - (1 << 64) if number >> 63 else number
