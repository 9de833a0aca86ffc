"""A file tree whose paths are resolved as for a process inside it.

Links and `..` never leave the tree. A path that does not exist yet is resolved as far as it exists. The result has no
links, and is then opened with openat2(RESOLVE_IN_ROOT | RESOLVE_NO_SYMLINKS). No other process may write to the tree
meanwhile. Only directories and regular files are opened, because opening a FIFO blocks.
Standard library only, because workers import it.
"""

import errno
import os
import stat
from collections.abc import Iterator
from typing import override

from engine.drivers.linux.libc import RESOLVE_IN_ROOT, RESOLVE_NO_SYMLINKS, openat2
from engine.drivers.linux.storage.tree.overlay_view import is_whiteout
from engine.drivers.linux.storage.tree.spilling import sorted_names
from engine.lib.files import closing_fd

LINKS_MAX = 255
_PATH_DIR = os.O_PATH | os.O_DIRECTORY
_NO_LINKS = RESOLVE_IN_ROOT | RESOLVE_NO_SYMLINKS


class NotRegularError(OSError):
    """The contents of a device, a FIFO, a link or a directory were asked for."""


class Root:
    """The directory `path` as a root. Paths are bytes; resolved ones have no leading slash, and b"" is the root."""

    def __init__(self, path: str) -> None:
        self.fd = os.open(path, _PATH_DIR | os.O_CLOEXEC)
        self.upper: Root | None = None
        """The upper directory of a writable overlay."""

    def close(self) -> None:
        os.close(self.fd)

    def resolve(self, path: bytes, *, last: bool = True) -> bytes:
        """Return the path without symlinks; with `last` false, its last component stays. Raises OSError(ELOOP)."""
        todo = _parts(path)[::-1]
        done: list[bytes] = []
        links = 0
        while todo:
            part = todo.pop()
            if part == b"..":
                del done[-1:]
                continue
            target = self._link(b"/".join((*done, part))) if todo or last else None
            if target is None:
                done.append(part)
                continue
            links += 1
            if links > LINKS_MAX:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
            if target.startswith(b"/"):
                done = []
            todo += _parts(target)[::-1]
        return b"/".join(done)

    def stat(self, resolved: bytes) -> os.stat_result | None:
        """Return the stat of the path, of a link itself; None if it does not exist."""
        try:
            fd = self.open(resolved, os.O_PATH | os.O_NOFOLLOW)
        except FileNotFoundError, NotADirectoryError:
            return None
        with closing_fd(fd):
            return os.fstat(fd)

    def is_directory(self, resolved: bytes) -> bool:
        status = self.stat(resolved)
        return status is not None and stat.S_ISDIR(status.st_mode)

    def open(self, resolved: bytes, flags: int) -> int:
        """Open a resolved path, and return a descriptor that the caller closes.

        Raises:
            NotRegularError: It is no regular file, and the flags have neither O_PATH nor O_DIRECTORY.
            OSError: It cannot be opened.
        """
        if not flags & _PATH_DIR and (status := self.stat(resolved)) and not stat.S_ISREG(status.st_mode):
            raise NotRegularError(errno.EINVAL, "not a regular file", b"/" + resolved)
        return openat2(self.fd, resolved or b".", flags, resolve=_NO_LINKS)

    def directory(self, resolved: bytes) -> int:
        """Open a directory for reading. The caller closes the fd. Raises OSError."""
        return self.open(resolved, os.O_RDONLY | os.O_DIRECTORY)

    def has(self, resolved: bytes) -> bool:
        """Whether there is anything at a resolved path."""
        try:
            os.close(self.open(resolved, os.O_PATH | os.O_NOFOLLOW))
        except OSError:
            return False
        return True

    def link(self, resolved: bytes, directory: int, name: bytes) -> None:
        """Add a name for a file of this tree, in a directory given by its fd. No part of the path is followed."""
        with closing_fd(self.open(resolved, os.O_PATH | os.O_NOFOLLOW)) as fd:
            # Follows only the link of the fd itself
            os.link(f"/proc/self/fd/{fd}", name, dst_dir_fd=directory, follow_symlinks=True)

    def _link(self, resolved: bytes) -> bytes | None:
        """Return the target of a link; None if the path is not a link."""
        try:
            fd = self.open(resolved, os.O_PATH | os.O_NOFOLLOW)
        except FileNotFoundError, NotADirectoryError:
            return None
        with closing_fd(fd):
            return os.readlink(b"", dir_fd=fd) if stat.S_ISLNK(os.fstat(fd).st_mode) else None


class LayerRoot(Root):
    """The tree of a build. If it has one layer, that is mounted without an overlay, which would hide its whiteouts."""

    @override
    def stat(self, resolved: bytes) -> os.stat_result | None:
        status = super().stat(resolved)
        return None if status is None or is_whiteout(status) else status


class ParentDirectory:
    """Opens the directories of paths in a tree. It keeps the last one open, because sorted paths mostly share it."""

    def __init__(self, root: Root) -> None:
        self._root = root
        self._path = b""
        self._fd = root.directory(b"")

    def of(self, resolved: bytes) -> tuple[int, bytes]:
        """Return the descriptor of a path's directory, which is valid until the next call, and the path's last part.

        Raises:
            OSError: The directory does not exist.
        """
        path, name = split(resolved)
        if path != self._path:
            fd = self._root.directory(path)
            os.close(self._fd)
            self._path = path
            self._fd = fd
        return self._fd, name

    def close(self) -> None:
        os.close(self._fd)


def count_entries(directory: int) -> int:
    """Return the number of entries below a directory, without reading their attributes."""
    count = 0
    with os.scandir(directory) as entries:
        for entry in entries:
            count += 1
            if entry.is_dir(follow_symlinks=False):
                fd = os.open(entry.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
                with closing_fd(fd):
                    count += count_entries(fd)
    return count


def visible_entries(directory: int) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the names in a directory of a `LayerRoot` with their attributes, sorted, and without whiteouts."""
    for name in sorted_names(directory):
        try:
            status = os.stat(name, dir_fd=directory, follow_symlinks=False)
        except FileNotFoundError:
            continue  # An overlay lists the whiteouts of a directory that only one layer has.
        if not is_whiteout(status):
            yield name, status


def walk(directory: int, prefix: bytes) -> Iterator[tuple[bytes, os.stat_result]]:
    """Yield the visible entries below a directory, each before its contents, sorted by name."""
    for name, status in visible_entries(directory):
        path = joined(prefix, name)
        yield path, status
        if stat.S_ISDIR(status.st_mode):
            fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
            with closing_fd(fd):
                yield from walk(fd, path)


def split(path: bytes) -> tuple[bytes, bytes]:
    """Return the directory and the last component of a resolved path.

    The latter is safe to use with the directory's descriptor: `..`, which could leave the tree, raises OSError.
    """
    parent, _, base = path.rpartition(b"/")
    if base == b"..":
        raise OSError(errno.EINVAL, "invalid path", path)
    return parent, base


def joined(directory: bytes, name: bytes) -> bytes:
    return directory + b"/" + name if directory else name


def _parts(path: bytes) -> list[bytes]:
    return [part for part in path.split(b"/") if part not in (b"", b".")]
