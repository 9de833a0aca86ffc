"""Walks trees of any depth. Standard library only, for workers.

A process can nest directories deeper than a path, the interpreter's stack or the limit on open files allows. So nothing
here is recursive, and only the innermost directories are open. The others are opened again through `..`, as `rm -r`
and `find` do it (fts(3)).
"""

import errno
import heapq
import os
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack
from itertools import groupby

from engine.drivers.linux.libc import RESOLVE_IN_ROOT, RESOLVE_NO_SYMLINKS, openat2
from engine.drivers.linux.storage.tree.spilling import inode_of, sorted_names

PATH_MAX = 4096
"""A system call takes paths that are shorter than this, in bytes."""
DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
ENTRY = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
FILE = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
"""Non-blocking, because a container may have replaced the file by a FIFO."""
CHANGED_MEANWHILE = (errno.ENOENT, errno.ELOOP, errno.ENOTDIR, errno.EISDIR, errno.ENXIO, errno.EINVAL, errno.ESPIPE)
_OPEN_LEVELS_MAX = 64
_SHOWN_BYTES = 150


class DirectoryMovedError(OSError):
    """A directory was moved while the walk was far below it, so the way back is lost."""


class _Level:
    """A directory in each tree, and its remaining names. `inodes` stand for the descriptors while they are closed."""

    __slots__ = ("directories", "inodes", "names")

    def __init__(self, directories: Sequence[int]) -> None:
        self.directories = directories
        self.inodes: list[bytes] = []
        merged = heapq.merge(*map(sorted_names, directories))
        self.names = ((name, len(list(copies))) for name, copies in groupby(merged))
        """Each name, with the number of directories that list it."""


class Walk:
    """Goes through one tree, or through several side by side, depth first and sorted by name.

    It yields each name that one of the current `directories` has, and b"" after the last. It descends only where the
    caller calls `enter`. An OSError that ends the block gets the current path as its file name.

    Example:
        with Walk(root) as walk:
            for name in filter(None, walk):
                if stat.S_ISDIR(os.lstat(name, dir_fd=walk.directories[0]).st_mode):
                    walk.enter()

    Args:
        *roots: Open directories, which stay the caller's.
        left_out: Paths, such as b"/a/b", whose names are not yielded.
    """

    def __init__(self, *roots: int, left_out: Collection[bytes] = ()) -> None:
        self.roots = roots
        self._left_out = left_out
        self._levels = [_Level(roots)]
        self._parent = bytearray()
        self._name = b""
        self._listings = 0

    def __enter__(self) -> Walk:
        return self

    def __exit__(self, kind: object, error: BaseException | None, _: object) -> None:
        for level in self._levels[1:]:
            _close(level)
        if isinstance(error, OSError):
            error.filename = abbreviated(self.path)

    def __iter__(self) -> Iterator[bytes]:
        while self._levels:
            name, self._listings = next(self._levels[-1].names, (b"", 0))
            self._name = name
            if name and self._left_out and self.short_path in self._left_out:
                continue
            yield name
            if not name:
                self._leave()

    @property
    def directories(self) -> Sequence[int]:
        """The descriptors of the current directory in each tree. They are valid until the next step."""
        return self._levels[-1].directories

    @property
    def is_listed_by_all(self) -> bool:
        """Whether each of the current directories has listed the current name, in this spelling."""
        return self._listings >= len(self.roots)

    @property
    def path(self) -> bytes:
        """The current path, such as b"/a/b". After a directory's last name it is that of the directory."""
        return bytes(self._parent) + b"/" + self._name if self._name else bytes(self._parent) or b"/"

    @property
    def short_path(self) -> bytes | None:
        """Like `path`, but None if it is too long for a system call. This takes no longer in a very deep tree."""
        return self.path if len(self._parent) + len(self._name) + 1 < PATH_MAX else None

    def enter(self) -> None:
        """Go on inside the directories that have the current name. Raises OSError, and then stays where it is."""
        with ExitStack() as on_failure:
            level = _Level(self._open(self._name, on_failure))
            on_failure.pop_all()
        self._levels.append(level)
        self._parent += b"/" + self._name
        self._name = b""
        if len(self._levels) > _OPEN_LEVELS_MAX + 1 and (outer := self._levels[-_OPEN_LEVELS_MAX - 1]).directories:
            outer.inodes = _inodes(outer.directories)
            _close(outer)

    def _leave(self) -> None:
        if len(self._levels) == 1:
            self._levels.pop()
            return
        if not (parent := self._levels[-2]).directories:
            with ExitStack() as on_failure:
                directories = self._open(b"..", on_failure)
                if _inodes(directories) != parent.inodes:
                    raise DirectoryMovedError(errno.ESTALE, "the directory was moved meanwhile")
                on_failure.pop_all()
            parent.directories = directories
        _close(self._levels.pop())
        del self._parent[self._parent.rindex(b"/") :]

    def _open(self, name: bytes, on_failure: ExitStack) -> list[int]:
        directories = []
        for parent in self.directories:
            directories.append(os.open(name, DIRECTORY, dir_fd=parent))
            on_failure.callback(os.close, directories[-1])
        return directories


def entries_below(root: int, left_out: Collection[bytes] = ()) -> Iterator[tuple[bytes | None, os.stat_result]]:
    """Yield the `Walk.short_path` and the status of each entry of a tree that may be changing."""
    with Walk(root, left_out=left_out) as walk:
        for name in filter(None, walk):
            try:
                status = os.lstat(name, dir_fd=walk.directories[0])
                yield walk.short_path, status
                if stat.S_ISDIR(status.st_mode):
                    walk.enter()
            except OSError as error:
                if error.errno not in CHANGED_MEANWHILE:
                    raise


def _inodes(directories: Sequence[int]) -> list[bytes]:
    return [inode_of(os.fstat(directory)) for directory in directories]


def _close(level: _Level) -> None:
    for directory in level.directories:
        os.close(directory)
    level.directories = ()


def open_below(root: int, path: bytes, flags: int) -> int:
    """Open a path of any length below a directory, without following links. The caller closes the descriptor."""
    directory = root
    start = 0
    while True:
        is_last = len(path) - start < PATH_MAX
        end = len(path) if is_last else path.rfind(b"/", start + 1, start + PATH_MAX)
        try:
            if end < 0:
                raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG), abbreviated(path))
            part_flags = flags if is_last else os.O_PATH | os.O_DIRECTORY
            fd = openat2(directory, path[start:end] or b".", part_flags, resolve=RESOLVE_IN_ROOT | RESOLVE_NO_SYMLINKS)
        finally:
            if directory != root:
                os.close(directory)
        if is_last:
            return fd
        directory = fd
        start = end


def abbreviated(path: bytes) -> str:
    """Return a path for a message: only its beginning and its end, if it is long."""
    is_long = len(path) > 2 * _SHOWN_BYTES
    shown = path[:_SHOWN_BYTES] + b"..." + path[-_SHOWN_BYTES:] if is_long else path
    return shown.decode(errors="backslashreplace")
