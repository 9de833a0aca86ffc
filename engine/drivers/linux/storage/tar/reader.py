"""Reads tar archives from untrusted sources, fast.

Formats: ustar, PAX (paths, sizes, times, owners, xattrs), GNU (long names and links, base-256 numbers), GNU and PAX
sparse files. Names are returned as written, in bytes. Global PAX headers are read and not applied, as in moby.

Several times as fast as `tarfile`, because it creates no object tree and never seeks. Standard library only, because
workers import it.

Sources: POSIX pax; GNU tar manual, "Basic Tar Format", "Storing Sparse Files"; Go's archive/tar for what other tools
accept.
"""

import functools
import struct
import zlib
from collections.abc import Callable, Iterator

BLOCK = 512
EXTENDED_BYTES_MAX = 1 << 20
"""The size limit of an extended header, long name or sparse map. It is Go's limit too."""
EXACT_MAP_BYTES_MAX = 16 << 20
"""The size limit of a sparse map in the archive of a snapshot. A disk image can have very many holes."""
SOCKET_RECORD = (b"SCHILY.filetype", b"socket")
"""Marks an empty file that stands for a socket, for which tar has no type. Source: star(5)."""
TRAILING_BYTES_MAX = 256 << 20
"""Padding is normally a few kilobytes. A few kilobytes of bzip2 can stand for terabytes of it."""

REGULAR, LINK, SYMLINK, CHARACTER, BLOCK_DEVICE, DIRECTORY, FIFO = (ord(c) for c in "0123456")
SOCKET = -1
_CONTIGUOUS, _OLD_REGULAR = ord("7"), 0
_LONG_NAME, _LONG_LINK, _PAX, _PAX_GLOBAL, _GNU_SPARSE, _SOLARIS_PAX = (ord(c) for c in "LKxgSX")
_HEADER_ONLY = frozenset({LINK, SYMLINK, CHARACTER, BLOCK_DEVICE, DIRECTORY, FIFO})
_KNOWN = _HEADER_ONLY | {REGULAR, _GNU_SPARSE}

_HEADER = struct.Struct("100s8s8s8s12s12s8sB100s8s32s32s8s8s155s12x")
_ZERO_BLOCK = bytes(BLOCK)
_XATTR = b"SCHILY.xattr."
_INT64_MAX = (1 << 63) - 1
_SPARSE_MAP_TOO_LONG = "archive/tar: sparse map too long"


class TarError(ValueError):
    """The archive is damaged, incomplete, or of an unknown kind."""


class Entry:
    """One member of an archive.

    Attributes:
        size: The size of the file in bytes.
        data_size: The size of its data in the archive, which is smaller for a sparse file.
        sparse: The (offset, size) of a sparse file's data segments.
    """

    __slots__ = (
        *("data_size", "gid", "kind", "link", "major", "minor", "mode"),
        *("mtime_ns", "name", "size", "sparse", "uid", "xattrs"),
    )

    name: bytes
    kind: int
    mode: int
    uid: int
    gid: int
    size: int
    data_size: int
    mtime_ns: int
    link: bytes
    major: int
    minor: int
    xattrs: dict[bytes, bytes] | None
    sparse: list[tuple[int, int]] | None


class TarReader:
    """Iterates over the entries of an archive. Read an entry's data with `chunks` before the next, or it is skipped.

    Args:
        source: Returns the next bytes of the archive, and b"" at its end.
        is_exact: Also read what only `ExactWriter` writes: sockets, escaped names of xattrs, and long sparse maps.
    """

    def __init__(self, source: Callable[[], bytes], *, is_exact: bool = False) -> None:
        self._source = source
        self._is_exact = is_exact
        self._buffer = memoryview(b"")
        self._position = 0
        self._data_left = 0
        self._padding = 0

    def __iter__(self) -> Iterator[Entry]:
        pax: dict[bytes, bytes] = {}
        long_name = long_link = b""
        while True:
            header = self._block() if self._skip_entry() else None
            if header is None or header == _ZERO_BLOCK:
                self._end(header)
                return
            entry = self._parse(header)
            kind = entry.kind
            if kind in (_PAX, _SOLARIS_PAX):
                pax = _pax_records(self._extended(entry.size))
            elif kind == _PAX_GLOBAL:
                _pax_records(self._extended(entry.size))
            elif kind == _LONG_NAME:
                long_name = self._extended(entry.size).partition(b"\0")[0]
            elif kind == _LONG_LINK:
                long_link = self._extended(entry.size).partition(b"\0")[0]
            else:
                if long_name:
                    entry.name = long_name
                if long_link:
                    entry.link = long_link
                self._prepare(entry, header, pax)
                yield entry
                pax = {}
                long_name = b""
                long_link = b""

    def chunks(self) -> Iterator[memoryview]:
        """Yield the data of the current entry; for a sparse file its data segments, one after the other."""
        while self._data_left:
            if self._position == len(self._buffer):
                self._refill()
            part = self._buffer[self._position : self._position + self._data_left]
            self._position += len(part)
            self._data_left -= len(part)
            yield part

    def buffered_data(self) -> memoryview | None:
        """Return the current entry's unread data if all of it is buffered, as for most files. Otherwise return None."""
        part = self._buffer[self._position : self._position + self._data_left]
        if len(part) < self._data_left:
            return None
        self._position += self._data_left
        self._data_left = 0
        return part

    def drain(self) -> None:
        """Read the source to its end, because data after the archive is part of the layer's digest.

        Raises:
            TarError: There are more than TRAILING_BYTES_MAX.
        """
        self._buffer = memoryview(b"")
        self._position = 0
        size = 0
        while chunk := self._source():
            size += len(chunk)
            if size > TRAILING_BYTES_MAX:
                raise TarError(f"more than {TRAILING_BYTES_MAX >> 20} MiB follow the end of the archive")

    def _end(self, header: bytes | None) -> None:
        """Two zero blocks end an archive. An end without them is accepted, as in Go's reader."""
        if header is None:
            return
        second = self._block()
        if second is not None and second != _ZERO_BLOCK:
            raise TarError("archive/tar: invalid tar header")

    def _parse(self, header: bytes) -> Entry:
        (name, mode, uid, gid, size, mtime, checksum, kind, link, magic, _, _, major, minor, prefix) = _HEADER.unpack(
            header
        )
        _verify_checksum(header, checksum)
        entry = Entry()
        entry.name = name.partition(b"\0")[0]
        if magic == b"ustar\x0000" and prefix[:1] != b"\0":
            entry.name = prefix.partition(b"\0")[0] + b"/" + entry.name
        entry.kind = REGULAR if kind in (_OLD_REGULAR, _CONTIGUOUS) else kind
        entry.mode = _number(mode) & 0o7777
        entry.uid = _number(uid)
        entry.gid = _number(gid)
        entry.size = _number(size)
        entry.mtime_ns = _number(mtime) * 1_000_000_000
        entry.link = link.partition(b"\0")[0]
        entry.major = entry.minor = 0
        if entry.kind in (CHARACTER, BLOCK_DEVICE):
            entry.major, entry.minor = _number(major), _number(minor)
        entry.xattrs = entry.sparse = None
        if entry.size < 0:
            raise TarError("archive/tar: negative size")
        return entry

    def _prepare(self, entry: Entry, header: bytes, pax: dict[bytes, bytes]) -> None:
        """Apply extended records and locate the data."""
        if pax:
            _apply_pax(entry, pax)
        if entry.kind not in _KNOWN:
            raise TarError(f"unhandled tar header type {entry.kind}")
        if entry.kind == REGULAR and entry.name.endswith(b"/"):
            entry.kind = DIRECTORY  # the V7 convention, which Go also follows
        stored = 0 if entry.kind in _HEADER_ONLY else entry.size
        entry.data_size = stored
        self._data_left = stored
        self._padding = -stored % BLOCK
        if entry.kind == _GNU_SPARSE:
            self._old_gnu_sparse(entry, header)
        elif pax and entry.kind == REGULAR:
            self._pax_sparse(entry, pax)
        if self._is_exact and entry.kind == REGULAR and SOCKET_RECORD in pax.items():
            entry.kind = SOCKET
        if self._is_exact and entry.xattrs:
            entry.xattrs = {
                name.replace(b"%3D", b"=").replace(b"%25", b"%"): value for name, value in entry.xattrs.items()
            }
        # Last, so that it covers every record that can set a name. The fields of a header end at their first NUL.
        if pax and any(b"\0" in name for name in (entry.name, entry.link, *(entry.xattrs or ()))):
            raise TarError("archive/tar: a name with a NUL byte")

    def _old_gnu_sparse(self, entry: Entry, header: bytes) -> None:
        # The map is in the header and in extension blocks before the data, which the size does not include.
        entry.kind = REGULAR
        segments: list[tuple[int, int]] = []
        more = _sparse_fields(header[386:482], segments)
        extended = header[482] != 0
        entry.size = _number(header[483:495])
        map_size = 0
        while extended:
            map_size += BLOCK
            if map_size > EXTENDED_BYTES_MAX:
                raise TarError(_SPARSE_MAP_TOO_LONG)
            block = self._block()
            if block is None:
                raise TarError("archive/tar: damaged sparse map")
            more = more and _sparse_fields(block[:504], segments)
            extended = block[504] != 0
        entry.sparse = _checked_sparse(segments, entry)

    def _pax_sparse(self, entry: Entry, pax: dict[bytes, bytes]) -> None:
        if pax.get(b"GNU.sparse.major") == b"1" and pax.get(b"GNU.sparse.minor") == b"0":
            segments = self._sparse_1_0()
        elif b"GNU.sparse.map" in pax:
            numbers = [_decimal(text) for text in pax[b"GNU.sparse.map"].split(b",") if text]
            if len(numbers) % 2:
                raise TarError("archive/tar: damaged sparse map")
            segments = list(zip(numbers[::2], numbers[1::2], strict=True))
        else:
            return
        entry.size = _decimal(pax.get(b"GNU.sparse.realsize", pax.get(b"GNU.sparse.size", b"0")))
        entry.name = pax.get(b"GNU.sparse.name", entry.name)
        entry.data_size = self._data_left
        entry.sparse = _checked_sparse(segments, entry)

    def _sparse_1_0(self) -> list[tuple[int, int]]:
        # The map is at the start of the data: decimal numbers, one per line, padded to a block.
        numbers: list[int] = []
        text = b""
        count = -1
        map_size = 0
        while count < 0 or len(numbers) < count:
            if self._data_left < BLOCK:
                raise TarError("archive/tar: damaged sparse map")
            map_size += BLOCK
            if map_size > (EXACT_MAP_BYTES_MAX if self._is_exact else EXTENDED_BYTES_MAX) or len(text) > BLOCK:
                raise TarError(_SPARSE_MAP_TOO_LONG)
            text += self._block() or b""
            self._data_left -= BLOCK
            *lines, text = text.split(b"\n")
            numbers += [_decimal(line) for line in lines]
            if count < 0 and numbers:
                count = 2 * numbers.pop(0)
        return list(zip(numbers[0:count:2], numbers[1:count:2], strict=True))

    def _extended(self, size: int) -> bytes:
        if size > EXTENDED_BYTES_MAX:
            raise TarError("archive/tar: header field too long")
        self._data_left = size
        self._padding = -size % BLOCK
        return b"".join(self.chunks())

    def _block(self) -> bytes | None:
        """Return the next 512 bytes; None at the end of the archive."""
        position = self._position
        if len(self._buffer) - position >= BLOCK:
            self._position = position + BLOCK
            return bytes(self._buffer[position : position + BLOCK])
        rest = bytes(self._buffer[position:])
        while len(rest) < BLOCK:
            more = self._source()
            if not more:
                if rest:
                    raise TarError("unexpected EOF")
                self._buffer = memoryview(b"")
                self._position = 0
                return None
            rest += more
        self._buffer = memoryview(rest)
        self._position = BLOCK
        return rest[:BLOCK]

    def _skip_entry(self) -> bool:
        """Skip the rest of the current entry, and return False at the end of the archive.

        The last entry may lack its padding, as for Go's reader. The docker CLI sends such a context when the Dockerfile
        is not in it.
        """
        for _ in self.chunks():
            pass
        padding, self._padding = self._padding, 0
        while padding:
            if self._position == len(self._buffer):
                self._buffer = memoryview(self._source())
                self._position = 0
                if not self._buffer:
                    return False
            step = min(padding, len(self._buffer) - self._position)
            self._position += step
            padding -= step
        return True

    def _refill(self) -> None:
        chunk = self._source()
        if not chunk:
            raise TarError("unexpected EOF")
        self._buffer = memoryview(chunk)
        self._position = 0


@functools.lru_cache(4096)
def _number(field: bytes) -> int:
    """Parse octal text, or GNU's base 256 if the first bit is set. Cached, because modes, owners and times repeat."""
    first = field[0]
    if first & 0x80:
        number = int.from_bytes(field, "big") & ((1 << (8 * len(field) - 1)) - 1)
        if first & 0x40:
            number -= 1 << (8 * len(field) - 1)
        if not -_INT64_MAX <= number <= _INT64_MAX:
            raise TarError("archive/tar: number out of range")
        return number
    try:
        return int(field.partition(b"\0")[0].strip() or b"0", 8)
    except ValueError as error:
        raise TarError("archive/tar: invalid tar header") from error


def _decimal(text: bytes) -> int:
    if not text.isdigit() or len(text) > 20 or int(text) > _INT64_MAX:
        raise TarError("archive/tar: invalid number in an extended header")
    return int(text)


def _verify_checksum(header: bytes, field: bytes) -> None:
    """Compare the sum of all bytes, with the checksum field counted as spaces.

    The low half of Adler-32 is this sum plus one (modulo 65,521), and is computed in C. The exact sums, unsigned and
    signed, are computed only if it differs.
    """
    stored = _number(field)
    field_sum = sum(field)
    if (zlib.adler32(header) - 1 - field_sum + 256 - stored) & 0xFFFF == 0:
        return
    unsigned = sum(header) - field_sum + 256
    signed = unsigned - 256 * sum(byte > 127 for byte in header[:148] + header[156:])
    if stored not in (unsigned, signed):
        raise TarError("archive/tar: invalid tar header")


def _pax_records(data: bytes) -> dict[bytes, bytes]:
    """Parse records of the form `<length> <key>=<value>` and a newline. The length includes itself.

    The sparse format 0.0 repeats two keys, whose values are collected as the map of format 0.1.
    """
    records: dict[bytes, bytes] = {}
    sparse_map: list[bytes] = []
    position = 0
    while position < len(data):
        space = data.find(b" ", position, position + 20)
        if space < 0:
            raise TarError("archive/tar: damaged extended header")
        end = position + _decimal(data[position:space])
        record = data[space + 1 : end - 1]
        key, equals, value = record.partition(b"=")
        if end > len(data) or end <= space + 1 or data[end - 1 : end] != b"\n" or not equals or not key:
            raise TarError("archive/tar: damaged extended header")
        if key in (b"GNU.sparse.offset", b"GNU.sparse.numbytes"):
            sparse_map.append(value)
        else:
            records[key] = value
        position = end
    if sparse_map:
        records[b"GNU.sparse.map"] = b",".join(sparse_map)
    return records


def _apply_pax(entry: Entry, pax: dict[bytes, bytes]) -> None:
    for key, value in pax.items():
        if key.startswith(_XATTR):
            if entry.xattrs is None:
                entry.xattrs = {}
            entry.xattrs[key[len(_XATTR) :]] = value
        elif not value:
            continue  # POSIX: an empty value deletes the record
        elif key == b"path":
            entry.name = value
        elif key == b"linkpath":
            entry.link = value
        elif key == b"size":
            entry.size = _decimal(value)
        elif key == b"uid":
            entry.uid = _decimal(value)
        elif key == b"gid":
            entry.gid = _decimal(value)
        elif key == b"mtime":
            entry.mtime_ns = _pax_time(value)


def _pax_time(text: bytes) -> int:
    """Convert decimal seconds with a fraction, possibly negative, to ns. Further digits are cut."""
    seconds, _, fraction = text.partition(b".")
    negative = seconds.startswith(b"-")
    fraction = (fraction + b"000000000")[:9]
    digits = seconds.removeprefix(b"-")
    if not digits.isdigit() or len(digits) > 20:
        raise TarError("archive/tar: invalid number in an extended header")
    nanoseconds = (int(digits) * 1_000_000_000 + _decimal(fraction)) * (-1 if negative else 1)
    if not -_INT64_MAX - 1 <= nanoseconds // 1_000_000_000 <= _INT64_MAX:
        raise TarError("archive/tar: time out of range")
    return nanoseconds


def _sparse_fields(fields: bytes, segments: list[tuple[int, int]]) -> bool:
    """Append (offset, size) pairs of 24 bytes. Returns False after an empty pair, which ends the map."""
    for start in range(0, len(fields), 24):
        if fields[start] == 0:
            return False
        segments.append((_number(fields[start : start + 12]), _number(fields[start + 12 : start + 24])))
    return True


def _checked_sparse(segments: list[tuple[int, int]], entry: Entry) -> list[tuple[int, int]]:
    """Check that segments are ordered, disjoint, inside the file, and match the amount of data."""
    end = 0
    for offset, size in segments:
        if size < 0 or offset < end or offset + size > entry.size:
            raise TarError("archive/tar: damaged sparse map")
        end = offset + size
    if entry.size < 0 or sum(size for _, size in segments) > entry.data_size:
        raise TarError("archive/tar: damaged sparse map")
    return segments
