"""Detects the compression of a stream by its first bytes, and decompresses it: gzip (isal, all members), zstd, or none.

The media type is ignored, as in moby (pkg/archive, DetectCompression). xz and bzip2, which moby accepts for `docker
load` and `import`, are decompressed by the standard library.
"""

import io
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, cast, override

CHUNK = 1 << 20
_SMALL_CHUNK = 512
_BUFFER_BYTES = 256 << 10

GZIP, XZ, BZIP2 = b"\x1f\x8b", b"\xfd7zXZ\x00", b"BZh"
ZSTD = (b"\x28\xb5\x2f\xfd", *(bytes([first]) + b"\x2a\x4d\x18" for first in range(0x50, 0x60)))
"""A frame with data, or a skippable one (RFC 8878, 3.1.2), with which pzstd begins."""
MAGIC_BYTES = 6
_ZSTD_RLE_BLOCK = 1
_ZSTD_CHECKSUM_FLAG = 0b100


class CompressionError(ValueError):
    """The compressed stream is damaged or incomplete."""


def codec_by_magic(start: bytes) -> str:
    """Return the name of the compression that `decompressed` finds in the first MAGIC_BYTES of a stream."""
    codecs: dict[bytes | tuple[bytes, ...], str] = {GZIP: "gzip", ZSTD: "zstd", XZ: "xz", BZIP2: "bzip2"}
    return next((name for magic, name in codecs.items() if start.startswith(magic)), "uncompressed")


def decompressed(raw: io.RawIOBase, *, reads_ahead: bool = True) -> Callable[[], bytes]:
    """Return a function that returns the next decompressed bytes of `raw`, b"" at the end. Raises CompressionError.

    Without `reads_ahead` it is slow, but also returns the bytes shortly before a damaged part.
    """
    magic = b""
    while len(magic) < MAGIC_BYTES and (part := raw.read(MAGIC_BYTES - len(magic))):
        magic += part
    file = io.BufferedReader(_Rejoined(magic, raw), _BUFFER_BYTES)
    if magic.startswith(GZIP):
        return _guarded(_gzip(file), reads_ahead)
    if magic.startswith(ZSTD):
        return _guarded(_zstd(file), reads_ahead)
    if magic.startswith(XZ):
        import lzma  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        return _guarded(lzma.LZMAFile(file), reads_ahead)
    if magic.startswith(BZIP2):
        import bz2  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        return _guarded(bz2.BZ2File(file), reads_ahead)
    return lambda: file.read1(CHUNK)


class _Rejoined(io.RawIOBase):
    """A stream with its first bytes put back, because a pipe cannot be rewound."""

    def __init__(self, first: bytes, rest: io.RawIOBase) -> None:
        self._first = first
        self._rest = rest

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Any) -> int | None:
        if not self._first:
            return self._rest.readinto(buffer)
        size = min(len(buffer), len(self._first))
        buffer[:size], self._first = self._first[:size], self._first[size:]
        return size


def _gzip(file: BinaryIO) -> io.BufferedIOBase:
    from isal import igzip  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

    return igzip.IGzipFile(fileobj=file, mode="rb")  # type: ignore[no-untyped-call] # no types


def _zstd(file: BinaryIO) -> io.BufferedIOBase:
    import zstandard  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

    frames = cast("BinaryIO", _WholeFrames(file))
    return cast("io.BufferedIOBase", zstandard.ZstdDecompressor().stream_reader(frames, read_across_frames=True))


class _WholeFrames:
    """Passes a zstd stream on, and raises EOFError if it ends within a frame, which the library does not report.

    It reads only the lengths (RFC 8878, 3.1). The library checks everything else.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._parts = self._frames()

    def read(self, _size: int) -> bytes:
        return next(self._parts, b"")

    def _frames(self) -> Iterator[bytes]:
        while first_byte := self._file.read(1):
            magic = first_byte + self._take(3)
            yield magic
            yield from self._data_frame() if magic == ZSTD[0] else self._skippable_frame()

    def _skippable_frame(self) -> Iterator[bytes]:
        header = self._take(4)
        yield header
        for bytes_left in range(int.from_bytes(header, "little"), 0, -CHUNK):
            yield self._take(min(bytes_left, CHUNK))

    def _data_frame(self) -> Iterator[bytes]:
        import zstandard  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        descriptor = self._take(1)
        start = ZSTD[0] + descriptor
        yield descriptor + self._take(zstandard.frame_header_size(start) - len(start))
        is_last = False
        while not is_last:
            header = self._take(3)
            bits = int.from_bytes(header, "little")
            is_last = bool(bits & 1)
            is_repeated_byte = (bits >> 1) & 3 == _ZSTD_RLE_BLOCK
            yield header + self._take(1 if is_repeated_byte else bits >> 3)
        if descriptor[0] & _ZSTD_CHECKSUM_FLAG:
            yield self._take(4)

    def _take(self, size: int) -> bytes:
        data = self._file.read(size)
        if len(data) < size:
            raise EOFError
        return data


def _guarded(stream: io.BufferedIOBase, reads_ahead: bool) -> Callable[[], bytes]:
    """Convert each library's errors to CompressionError."""

    def read() -> bytes:
        try:
            return stream.read(CHUNK) if reads_ahead else stream.read1(_SMALL_CHUNK)
        except OSError as error:
            if error.errno:
                raise  # an error of the disk, not of the data
            raise CompressionError(str(error)) from error
        except MemoryError:
            raise
        except Exception as error:  # EOFError, zlib.error, IsalError, ZstdError, LZMAError
            raise CompressionError(str(error) or "unexpected EOF") from error

    return read
