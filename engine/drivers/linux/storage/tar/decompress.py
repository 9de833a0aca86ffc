"""Detects the compression of a stream by its first bytes, and decompresses it: gzip (isal, all members), zstd, or none.

The media type is ignored, as in moby (pkg/archive, DetectCompression). It also accepts xz and bzip2 for
`docker load` and `import`.
"""

import io
from collections.abc import Callable, Iterator
from typing import Any, BinaryIO, override

CHUNK = 1 << 20
_SMALL_CHUNK = 512
_BUFFER_BYTES = 256 << 10

GZIP, XZ, BZIP2 = b"\x1f\x8b", b"\xfd7zXZ\x00", b"BZh"
ZSTD = (b"\x28\xb5\x2f\xfd", *(bytes([first]) + b"\x2a\x4d\x18" for first in range(0x50, 0x60)))
"""A frame with data, or a skippable one (RFC 8878, 3.1.2), with which pzstd begins."""
MAGIC_BYTES = 6


class CompressionError(ValueError):
    """The compressed stream is damaged or incomplete."""


class TrailingDataError(CompressionError):
    """The compressed stream is complete and intact, but other data follows it."""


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
        return _reader(_gzip(file), reads_ahead)
    if magic.startswith(ZSTD):
        from compression import zstd  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        return _reader(zstd.ZstdFile(file), reads_ahead)
    if magic.startswith(XZ):
        import lzma  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        return _reader(lzma.LZMAFile(file), reads_ahead)
    if magic.startswith(BZIP2):
        import bz2  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        return _reader(bz2.BZ2File(file), reads_ahead)
    return lambda: file.read1(CHUNK)


def decompressed_up_to_other_data(raw: io.RawIOBase) -> Callable[[], bytes]:
    """Like `decompressed`, for a seekable file that may have a signature or padding after its compressed stream.

    The function raises TrailingDataError only after it has returned all data. The readers of xz and bzip2 ignore
    such data by themselves.
    """
    magic = raw.read(MAGIC_BYTES) or b""
    raw.seek(0)
    if magic.startswith(GZIP):
        from isal import igzip_lib  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        chunks = _members(raw, GZIP, lambda: igzip_lib.IgzipDecompressor(flag=igzip_lib.DECOMP_GZIP))
    elif magic.startswith(ZSTD):
        from compression import zstd  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        chunks = _members(raw, ZSTD, zstd.ZstdDecompressor)
    else:
        return decompressed(raw)
    return _guarded(lambda: next(chunks, b""))


def _members(raw: io.RawIOBase, magic: bytes | tuple[bytes, ...], new: Callable[[], Any]) -> Iterator[bytes]:
    """Yield the data of consecutive gzip members or zstd frames. `new` returns a decompressor for one."""
    pending = b""
    while pending := pending + (raw.read(MAGIC_BYTES) or b""):
        if not pending.startswith(magic):
            raise TrailingDataError("other data follows the compressed stream")
        decompressor = new()
        while not decompressor.eof:
            if decompressor.needs_input and not pending and not (pending := raw.read(_BUFFER_BYTES) or b""):
                raise EOFError
            chunk, pending = decompressor.decompress(pending, CHUNK), b""
            if chunk:
                yield chunk
        pending = decompressor.unused_data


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


def _reader(stream: io.BufferedIOBase, reads_ahead: bool) -> Callable[[], bytes]:
    return _guarded(lambda: stream.read(CHUNK) if reads_ahead else stream.read1(_SMALL_CHUNK))


def _guarded(source: Callable[[], bytes]) -> Callable[[], bytes]:
    """Convert each library's errors to CompressionError."""

    def read() -> bytes:
        try:
            return source()
        except OSError as error:
            if error.errno:
                raise  # an error of the disk, not of the data
            raise CompressionError(str(error)) from error
        except MemoryError, CompressionError:
            raise
        except EOFError as error:
            raise CompressionError("unexpected EOF") from error
        except Exception as error:  # zlib.error, IsalError, ZstdError, LZMAError
            raise CompressionError(str(error)) from error

    return read
