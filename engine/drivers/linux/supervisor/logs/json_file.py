"""The driver json-file: encodes whole chunks at once.

Owns the exact format (`{"log":"...\\n","stream":"stdout","attrs":{...},"time":"..."}`), in which lines longer than 16
KiB are split. files.py rotates the files.

A chunk of 64 KiB can have thousands of lines. Encoding them one by one takes ten times as long as a few `bytes.replace`
over the chunk. All lines of a chunk have the same time.
"""

import time

from .files import LogFile
from .lines import PARTIAL_SIZE, character_boundary

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan

_ESCAPES = (
    (b"\\", b"\\\\"),
    (b'"', b'\\"'),
    (b"<", b"\\u003c"),
    (b">", b"\\u003e"),
    (b"&", b"\\u0026"),
    (b"\r", b"\\r"),
    *((bytes([byte]), b"\\u%04x" % byte) for byte in range(32) if byte not in b"\r\n"),
)


def escape(data: bytes) -> bytes:
    """Escape the content of a JSON string, except newlines.

    As in moby, HTML characters are escaped and each invalid byte becomes U+FFFD.
    """
    # Searching for a byte that does not occur takes a microsecond, less than any pass over all bytes in Python.
    for raw, escaped in _ESCAPES:
        if raw in data:
            data = data.replace(raw, escaped)
    return data if data.isascii() else _escape_non_ascii(data)


def _escape_non_ascii(data: bytes) -> bytes:
    """Escape invalid bytes and Unicode's line separators, in data without zero bytes.

    Only the codec's own error handlers are fast, and `replace` writes a question mark for each invalid byte. Zero bytes
    stand for the real question marks meanwhile.
    """
    text = data.replace(b"?", b"\0").decode("utf-8", "surrogateescape")
    text = text.replace("\u2028", "\\u2028").replace("\u2029", "\\u2029")
    return text.encode("utf-8", "replace").replace(b"?", b"\\ufffd").replace(b"\0", b"?")


def timestamp(ns: int) -> bytes:
    """Format as RFC 3339 with nanoseconds and without trailing zeros, as Go does."""
    seconds, fraction = divmod(ns, 1_000_000_000)
    base = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(seconds))
    digits = f".{fraction:09d}".rstrip("0") if fraction else ""
    return f"{base}{digits}Z".encode()


class Encoder:
    """Converts the output of one stream to log entries, and keeps an incomplete line until the next chunk."""

    def __init__(self, stream: bytes, attrs: bytes) -> None:
        self._suffix = b'","stream":"' + stream + b'",' + (b'"attrs":' + attrs + b"," if attrs else b"") + b'"time":"'
        self._rest: list[bytes] = []
        self._rest_size = 0

    def feed(self, data: bytes, now_ns: int) -> bytes:
        """Return the entries for complete lines in `data`. The rest waits, at most 16 KiB."""
        cut = data.rfind(b"\n") + 1
        ending = self._suffix + timestamp(now_ns) + b'"}\n'
        encoded = b""
        if cut:
            complete_lines = data[:cut]
            if self._rest:
                self._rest.append(complete_lines)
                complete_lines = b"".join(self._rest)
                self._rest = []
                self._rest_size = 0
            encoded = self._lines(complete_lines, ending)
        if cut < len(data):
            tail = data[cut:] if cut else data
            self._rest.append(tail)
            self._rest_size += len(tail)
            if self._rest_size > PARTIAL_SIZE:
                encoded += self._partials(ending)
        return encoded

    def finish(self, now_ns: int) -> bytes:
        """Return the last line as an entry without a newline, if none ended it."""
        rest, self._rest, self._rest_size = b"".join(self._rest), [], 0
        if not rest:
            return b""
        return b'{"log":"' + escape(rest) + self._suffix + timestamp(now_ns) + b'"}\n'

    def _lines(self, complete_lines: bytes, ending: bytes) -> bytes:
        if len(complete_lines) > PARTIAL_SIZE and _has_long_line(complete_lines):
            pieces = []
            for line in complete_lines.split(b"\n")[:-1]:
                while len(line) > PARTIAL_SIZE:
                    size = character_boundary(line, PARTIAL_SIZE)
                    pieces.append(b'{"log":"' + escape(line[:size]) + ending)
                    line = line[size:]
                pieces.append(b'{"log":"' + escape(line) + b"\\n" + ending)
            return b"".join(pieces)
        body = escape(complete_lines).replace(b"\n", b"\\n" + ending + b'{"log":"')
        # the last newline started another entry
        return b'{"log":"' + body[: -len(b'{"log":"')]

    def _partials(self, ending: bytes) -> bytes:
        rest = b"".join(self._rest)
        pieces = []
        while len(rest) > PARTIAL_SIZE:
            size = character_boundary(rest, PARTIAL_SIZE)
            pieces.append(b'{"log":"' + escape(rest[:size]) + ending)
            rest = rest[size:]
        self._rest, self._rest_size = ([rest], len(rest)) if rest else ([], 0)
        return b"".join(pieces)


def _has_long_line(data: bytes) -> bool:
    """Whether a line is longer than 16 KiB. Searches once per 16 KiB instead of once per line."""
    position = 0
    end = len(data)
    while end - position > PARTIAL_SIZE:
        newline = data.rfind(b"\n", position, position + PARTIAL_SIZE + 1)
        if newline < 0:
            return True
        position = newline + 1
    return False


def entry_end(entries: bytearray, at_least: int) -> int:
    """Return the end of the first entry that reaches this position."""
    return entries.find(b"\n", max(at_least - 1, 0)) + 1


class JsonFile:
    """The writer of the driver json-file."""

    def __init__(self, spec: LogPlan, fd: int, loop: Loop, on_room: Callable[[], None]) -> None:
        self._attrs = spec["attrs"]
        self._encoders: dict[str, Encoder] = {}
        self._file = LogFile(fd, spec, entry_end, on_room)

    @property
    def lost(self) -> int:
        return self._file.lost

    @property
    def full(self) -> bool:
        return self._file.full

    def feed(self, stream: str, data: bytes, now_ns: int) -> None:
        encoder = self._encoders.get(stream)
        if encoder is None:
            encoder = self._encoders[stream] = Encoder(stream.encode(), self._attrs)
        entries = encoder.feed(data, now_ns)
        if entries:
            self._file.write(entries)

    def finish(self, stream: str, now_ns: int) -> None:
        encoder = self._encoders.pop(stream, None)
        rest = encoder.finish(now_ns) if encoder is not None else b""
        if rest:
            self._file.write(rest)

    def hurry(self) -> None:
        """Do nothing: a file is full only during a rotation or a compression."""

    def leave(self, done: Callable[[], None]) -> None:
        self._file.close(done)
