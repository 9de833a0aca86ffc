"""Closes file descriptors, and flushes files. It loads nothing but the standard library, because workers import it."""

from __future__ import annotations

import os


class closing_fd:  # noqa: N801 - named like contextlib.closing
    """Closes a descriptor at the end of a `with` block. It is not a generator, which would slow loops over files."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def __enter__(self) -> int:
        return self._fd

    def __exit__(self, *_error: object) -> None:
        os.close(self._fd)


def sync_path(path: str | os.PathLike[str]) -> None:
    """Write a file, or the names in a directory, to disk. Raises OSError."""
    with closing_fd(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as fd:
        os.fsync(fd)
