"""The list of files of a context's last transfer, as the bytes that the client sent.

A client sends the same bytes for an unchanged folder, so comparing them replaces decoding each entry and looking at its
file. Standard library only, because workers import it.
"""

import os
from collections.abc import Iterator
from itertools import chain

_READ_BYTES = 1 << 18


def skip_if_same(path: str, chunks: Iterator[bytes]) -> tuple[bool, Iterator[bytes]]:
    """Compare the start of a stream with the listing in a file.

    Returns:
        (True, the rest of the stream) if they are equal, otherwise (False, the whole stream).
    """
    with open(path, "rb") as listing:
        matched_bytes = 0
        for chunk in chunks:
            expected = listing.read(len(chunk))
            if not expected or not chunk.startswith(expected):
                return False, chain(_beginning(os.dup(listing.fileno()), matched_bytes), (chunk,), chunks)
            if not listing.peek(1):
                return True, chain((chunk[len(expected) :],), chunks)
            matched_bytes += len(chunk)
    return False, chunks


def _beginning(fd: int, size: int) -> Iterator[bytes]:
    """Read from the open file, because another transfer may replace the listing."""
    for start in range(0, size, _READ_BYTES):
        yield os.pread(fd, min(size - start, _READ_BYTES), start)
    os.close(fd)
