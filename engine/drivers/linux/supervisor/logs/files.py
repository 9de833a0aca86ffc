"""Log files of any format with their rotation: `max-size`, `max-file`, `compress`.

Owns the current file's descriptor and size. The format tells where an entry ends. The supervisor renames and
compresses the files (privileged.py).
"""

import os

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..protocol.plans import LogPlan


class LogFile:
    """The current file of a log. It is opened before the start, so that an error fails the start.

    Args:
        fd: The open file.
        spec: The log's plan, with `max_size` (bytes, -1 for no limit), `max_files`, `compress` and `request`.
        boundary: Takes entries and a position, and returns the end of the first entry that reaches it.
        on_room: Called when the file is no longer `full`.
    """

    def __init__(
        self,
        fd: int,
        spec: LogPlan,
        boundary: Callable[[bytearray, int], int],
        on_room: Callable[[], None],
    ) -> None:
        self._fd = fd
        self._boundary = boundary
        self._on_room = on_room
        self._request = spec["request"]
        self._max_size = spec["max_size"]
        self._max_files = spec["max_files"]
        self._compress = spec["compress"]
        self._size = os.fstat(fd).st_size
        self._compressing = False
        self._rotating = False
        self._waiting = bytearray()
        """Entries for the next file."""
        self._on_closed: Callable[[], None] | None = None
        self.lost = 0
        """Bytes that were dropped because the disk was full. The container keeps running, as with moby."""

    @property
    def full(self) -> bool:
        """Whether a rotation is in progress, or is due while the last rotated file is still being compressed.

        Reading must pause then. Another rotation would move a new file to the path that the compressor is about
        to delete.
        """
        return self._rotating or (self._compressing and self._size >= self._max_size)

    def write(self, data: bytes) -> None:
        # A small file rotates thousands of times in one read. Deleting the start of a bytearray copies nothing.
        entries, self._waiting = self._waiting, bytearray()
        entries += data
        while not (self._rotating or self._compressing) and 0 < self._max_size < self._size + len(entries):
            if self._size < self._max_size:
                # moby rotates before the first entry for which the file is full
                cut = self._boundary(entries, self._max_size - self._size)
                self._append(entries[:cut])
                del entries[:cut]
            if not entries:
                return
            if self._size >= self._max_size:
                self._rotate()
        if self._rotating:
            self._waiting = entries
        else:
            self._append(entries)

    def _append(self, entries: bytearray) -> None:
        view = memoryview(entries)
        try:
            while view:
                written = os.write(self._fd, view)
                self._size += written
                view = view[written:]
        except OSError:
            self.lost += len(view)

    def _rotate(self) -> None:
        self._rotating = True
        self._request("rotate", self._on_rotated)

    def _on_rotated(self, error: str, fds: list[int]) -> None:
        self._rotating = False
        self._size = 0  # After a failure too: try again after another file's length, not at every line.
        if fds:
            os.close(self._fd)
            self._fd = fds[0]
        elif self._max_files < 2:
            os.ftruncate(self._fd, 0)  # This needs neither a supervisor nor free space.
        if fds and self._compress:
            self._compressing = True
            self._request("compress", self._on_compressed)
        self.write(b"")
        if self._on_closed is not None:
            self.close(self._on_closed)
        elif not self.full:
            self._on_room()

    def _on_compressed(self, error: str, fds: list[int]) -> None:
        was_full = self.full
        self._compressing = False
        if was_full:
            self._on_room()

    def close(self, done: Callable[[], None]) -> None:
        """Close the file and call `done`, when all entries are written."""
        self._on_closed = done
        if not self._rotating:
            os.close(self._fd)
            done()
