"""Examines, closes and flushes files. It loads nothing but the standard library, because workers import it.

`os.path.exists`, `glob` and their relatives answer "nothing there" when a disk fails or access is denied. Code that
decides about data uses the functions here, which raise OSError then (tests/architecture/test_deletion.py).
"""

import os
import stat

_AnyPath = str | bytes | os.PathLike[str]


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


def exists(path: _AnyPath) -> bool:
    """Return whether a path leads to anything. Raises OSError."""
    return _file_type(path, follow_symlinks=True) is not None


def has_entry(path: _AnyPath) -> bool:
    """Like `exists`, but a link that leads nowhere counts too."""
    return _file_type(path, follow_symlinks=False) is not None


def is_directory(path: _AnyPath) -> bool:
    """Return whether a path leads to a directory. Raises OSError."""
    return _file_type(path, follow_symlinks=True) == stat.S_IFDIR


def is_file(path: _AnyPath) -> bool:
    """Return whether a path leads to a regular file. Raises OSError."""
    return _file_type(path, follow_symlinks=True) == stat.S_IFREG


def is_link(path: _AnyPath) -> bool:
    """Return whether a path is a symbolic link. Raises OSError."""
    return _file_type(path, follow_symlinks=False) == stat.S_IFLNK


def names_in(directory: str | os.PathLike[str]) -> list[str]:
    """Return the sorted names in a directory; none if it does not exist. Raises OSError."""
    try:
        return sorted(os.listdir(directory))
    except FileNotFoundError:
        return []


def _file_type(path: _AnyPath, *, follow_symlinks: bool) -> int | None:
    try:
        return stat.S_IFMT(os.stat(path, follow_symlinks=follow_symlinks).st_mode)
    except FileNotFoundError, NotADirectoryError:
        return None
