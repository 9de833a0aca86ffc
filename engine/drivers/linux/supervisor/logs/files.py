"""Log files of any format with their rotation: `max-size`, `max-file`, `compress`.

Owns the current file's descriptor and size. The format tells where an entry ends.
"""

from __future__ import annotations

import os
import zlib

from ..helper_process import in_helper_process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from ..loop import Loop
    from ..protocol.plans import LogPlan

FLAGS = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
MODE = 0o640


def open_log(path: str) -> int:
    """Open the current file; creates it with its directory if necessary. Raises OSError."""
    try:
        return os.open(path, FLAGS, MODE)
    except FileNotFoundError:
        os.makedirs(os.path.dirname(path), 0o700, exist_ok=True)
        return os.open(path, FLAGS, MODE)


class LogFile:
    """The current file of a log. It is opened before the start, so that an error fails the start.

    Args:
        fd: The open file.
        spec: Has `path`, `max_size` (bytes, -1 for no limit), `max_files` and `compress`.
        loop: Waits for compressions.
        boundary: Takes entries and a position, and returns the end of the first entry that reaches it.
        on_room: Called when the file is no longer `full`.
    """

    def __init__(
        self,
        fd: int,
        spec: LogPlan,
        loop: Loop,
        boundary: Callable[[bytes, int], int],
        on_room: Callable[[], None],
    ) -> None:
        self._fd = fd
        self._loop = loop
        self._boundary = boundary
        self._on_room = on_room
        self._path = spec["path"]
        self._max_size = spec["max_size"]
        self._max_files = spec["max_files"]
        self._compress = spec["compress"]
        self._size = os.fstat(fd).st_size
        self._compressing = False
        self.lost = 0
        """Bytes that were dropped because the disk was full. The container keeps running, as with moby."""

    @property
    def full(self) -> bool:
        """Whether a rotation is due while the last rotated file is still being compressed.

        Reading must pause, because another rotation now would move a new file to the path that the compressor is about
        to delete.
        """
        return self._compressing and self._size >= self._max_size

    def write(self, entries: bytes) -> None:
        while self._max_size > 0 and self._size + len(entries) > self._max_size and not self._compressing:
            if self._size < self._max_size:
                # moby rotates before the first entry for which the file is full
                cut = self._boundary(entries, self._max_size - self._size)
                self._append(entries[:cut])
                entries = entries[cut:]
            if not entries:
                return
            if self._size >= self._max_size:
                self._rotate()
        self._append(entries)

    def _append(self, entries: bytes) -> None:
        view = memoryview(entries)
        try:
            while view:
                written = os.write(self._fd, view)
                self._size += written
                view = view[written:]
        except OSError:
            self.lost += len(view)

    def _rotate(self) -> None:
        if self._max_files < 2:
            os.ftruncate(self._fd, 0)
            self._size = 0
            return
        suffix = ".gz" if self._compress else ""
        for number in range(self._max_files - 1, 1, -1):
            try:
                os.rename(f"{self._path}.{number - 1}{suffix}", f"{self._path}.{number}{suffix}")
            except FileNotFoundError:
                continue
        rotated = f"{self._path}.1"
        try:
            os.rename(self._path, rotated)
            fd = os.open(self._path, FLAGS, MODE)
        except OSError:
            self._size = 0  # try again after another file's length, not at every line
            return
        os.close(self._fd)
        self._fd = fd
        self._size = 0
        if self._compress:
            self._compressing = True
            in_helper_process(self._loop, lambda: compress(rotated), self._on_compressed)

    def _on_compressed(self, result: object, fds: list[int]) -> None:
        was_full = self.full
        self._compressing = False
        if was_full:
            self._on_room()

    def close(self) -> None:
        os.close(self._fd)


def compress(path: str) -> tuple[bool, tuple[int, ...]]:
    compressor = zlib.compressobj(wbits=31)
    with open(path, "rb") as source, open(path + ".gz.new", "wb") as target:
        while chunk := source.read(1 << 18):
            target.write(compressor.compress(chunk))
        target.write(compressor.flush())
    os.rename(path + ".gz.new", path + ".gz")
    os.unlink(path)
    return True, ()
