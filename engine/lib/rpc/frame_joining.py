"""Joins successive DATA frames of a stream before the `h2` library reads them.

BuildKit's clients send two frames for each message, so a context of 20,000 files has 120,000. The library takes 30 µs
for a frame of any size, this loop less than 1 µs. Flow control counts only bytes, so the result means the same.
Source: RFC 9113, 4.1 and 6.1.
"""

from collections.abc import Iterator

_HEAD_BYTES = 9
_PLAIN_DATA = b"\0\0"
"""Type and flags: neither padded nor the stream's end."""


class Joiner:
    """Splits received bytes into frames, after a preface of `preface_bytes`."""

    def __init__(self, preface_bytes: int) -> None:
        self._preface_bytes = preface_bytes
        self._rest = b""

    @property
    def waiting_bytes(self) -> int:
        """The size of the incomplete frame that waits for the next call."""
        return len(self._rest)

    def frames(self, data: bytes, joined_max: int, size_max: int) -> Iterator[bytes]:
        """Yield the complete frames; the rest waits for the next call.

        Args:
            data: The received bytes.
            joined_max: The maximal payload of a joined frame, in bytes.
            size_max: The maximal payload of a received frame, in bytes.

        Raises:
            ValueError: A frame is larger than `size_max`.
        """
        position = min(self._preface_bytes, len(data))
        data = self._rest + data
        self._preface_bytes -= position
        if position:
            yield data[:position]
        view = memoryview(data)
        end = len(data)
        parts: list[memoryview] = []
        kind = b""
        total = 0
        while (start := position + _HEAD_BYTES) <= end:
            size = int.from_bytes(data[position : position + 3])
            if size > size_max:
                raise ValueError(f"a frame has {size} bytes")
            if start + size > end:
                break
            head = data[position + 3 : start]
            if parts and (head != kind or total + size > joined_max or not head.startswith(_PLAIN_DATA)):
                yield b"".join((total.to_bytes(3), kind, *parts))
                parts = []
                total = 0
            kind = head
            total += size
            position = start + size
            parts.append(view[start:position])
        self._rest = data[position:]
        if parts:
            yield b"".join((total.to_bytes(3), kind, *parts))
