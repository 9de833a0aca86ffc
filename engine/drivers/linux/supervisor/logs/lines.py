"""Splits chunks into lines, for log drivers that send or store one message per line.

A line longer than 16 KiB is split into parts, with an id, a number from 1 and whether it is the last (moby
daemon/logger/copier.go). Text at the end without a newline is a part that is not the last.
"""

import os

PARTIAL_SIZE = 16 * 1024

TYPE_CHECKING = False
if TYPE_CHECKING:
    Part = tuple[str, int, bool]
    Line = tuple[bytes, Part | None]


class Lines:
    """The lines of one stream."""

    __slots__ = ("_ordinal", "_partial_id", "_rest")

    def __init__(self) -> None:
        self._rest: list[bytes] = []
        self._partial_id = ""
        self._ordinal = 0

    def feed(self, data: bytes) -> list[Line]:
        """Return complete lines. The rest waits, at most 16 KiB."""
        complete = data.split(b"\n")
        rest = complete.pop()
        lines: list[Line] = []
        if complete:
            if self._rest:
                complete[0] = b"".join([*self._rest, complete[0]])
                self._rest = []
            if self._partial_id or max(map(len, complete)) > PARTIAL_SIZE:
                for line in complete:
                    self._split_long_line(line, lines)
            else:
                lines = [(line, None) for line in complete]
        if rest:
            self._rest.append(rest)
            if sum(map(len, self._rest)) > PARTIAL_SIZE:
                self._emit_parts(lines)
        return lines

    def finish(self) -> list[Line]:
        rest, self._rest = b"".join(self._rest), []
        return [(rest, self._part(last=False))] if rest else []

    def _split_long_line(self, line: bytes, lines: list[Line]) -> None:
        while len(line) > PARTIAL_SIZE:
            size = character_boundary(line, PARTIAL_SIZE)
            lines.append((line[:size], self._part(last=False)))
            line = line[size:]
        lines.append((line, self._part(last=True) if self._partial_id else None))

    def _emit_parts(self, lines: list[Line]) -> None:
        rest = b"".join(self._rest)
        while len(rest) > PARTIAL_SIZE:
            size = character_boundary(rest, PARTIAL_SIZE)
            lines.append((rest[:size], self._part(last=False)))
            rest = rest[size:]
        self._rest = [rest] if rest else []

    def _part(self, *, last: bool) -> Part:
        self._partial_id = self._partial_id or os.urandom(32).hex()
        self._ordinal += 1
        part = self._partial_id, self._ordinal, last
        if last:
            self._partial_id = ""
            self._ordinal = 0
        return part


class ByLine:
    """A writer that handles output by lines: `take` gets complete lines."""

    def __init__(self) -> None:
        self._lines: dict[str, Lines] = {}

    def feed(self, stream: str, data: bytes, now_ns: int) -> None:
        splitter = self._lines.get(stream)
        if splitter is None:
            splitter = self._lines[stream] = Lines()
        lines = splitter.feed(data)
        if lines:
            self.take(stream, lines, now_ns)

    def finish(self, stream: str, now_ns: int) -> None:
        splitter = self._lines.pop(stream, None)
        lines = splitter.finish() if splitter is not None else []
        if lines:
            self.take(stream, lines, now_ns)

    def take(self, stream: str, lines: list[Line], now_ns: int) -> None:
        raise NotImplementedError


def character_boundary(data: bytes, size: int) -> int:
    """Return the largest cut <= size that does not split a UTF-8 character. `data` is longer than `size`.

    moby does not check this, and loses the character.
    """
    for cut in range(size, size - 4, -1):
        if data[cut] & 0xC0 != 0x80:
            return cut
    return size
