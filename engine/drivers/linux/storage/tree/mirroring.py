"""Copies a tree that is in use, in two passes. Standard library only, for workers.

The first pass runs while containers write. It copies the files that have not changed since a moment shortly before it,
and notes their inodes and change times. The final pass needs a tree at rest, and copies all other files.

Writes through `mmap` update the change time only when they dirty a clean page. That is why the file system is flushed
at that moment, and why a file that has changed since then is never taken for unchanged. Where a flush does not
clean pages, as on tmpfs, or where the times come from a server or a cache, no file is: the first pass copies nothing.

A write sets the times when it begins. One with O_DIRECT can then wait in the queue of a slow disk, and on ext4 no
flush or reader waits for it. A file that is open for such writes must therefore have been unchanged for much longer.

Times are evidence only while a file system stays mounted. `fdatasync` writes a file's data without them, so after a
power cut or an unplugged disk a database can have new data and old times. A file is shared with a copy from before the
mount only if their contents are equal.

Nothing is changed by its name after it was created, only through a descriptor, and no existing file is written to. So
whoever swaps entries meanwhile cannot direct a write, an owner or a mode to another file.
"""

import errno
import os
import stat
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO, NamedTuple

from engine.drivers.linux import libc
from engine.drivers.linux.storage.tree.copying import (
    TIME_GRANULARITY_NS,
    Copy,
    copy_attributes,
    copy_extents,
    has_same_data,
    next_data,
)
from engine.drivers.linux.storage.tree.leases import Leases
from engine.drivers.linux.storage.tree.spilling import Table, file_of
from engine.drivers.linux.storage.tree.walking import (
    CHANGED_MEANWHILE,
    DIRECTORY,
    ENTRY,
    FILE,
    DirectoryMovedError,
    Walk,
    entries_below,
    open_below,
)
from engine.drivers.linux.storage.tree.xattrs import save_nfs4_acl
from engine.drivers.linux.supervisor.kernel import filesystem_type
from engine.lib.files import closing_fd
from engine.lib.removal import remove_tree

LINKS_MAX = 65_000
"""The names that a file can have on ext4."""
SIZE_BYTES_MAX = 1 << 60
"""Sizes are stored in 64 bits, and on xfs a single file with a hole can fill them."""
_SMALL_FILE_BYTES = 1 << 20
"""A smaller file is measured by its blocks, without opening it."""
_DIRECT_WRITE_NS_MAX = 120 * 1_000_000_000
"""How long a write with O_DIRECT is taken to last at most. After this time, the kernel reports a task as hung."""
_RELIABLE_TIMES = (0xEF53, 0x58465342, 0x9123683E, 0xF2F52010)
"""The magic numbers of ext4, xfs, btrfs and f2fs."""
_EXACT = Copy(is_layer=True)
"""A volume can hold the layers of another engine."""


class Versions:
    """Reads a list of the originals that a copy's files are known to equal. Ask in the order of the walk."""

    def __init__(self, lines: BinaryIO | None = None) -> None:
        self._lines = lines
        self._line = b""
        if lines is not None:
            lines.seek(0)

    def __contains__(self, version: bytes | None) -> bool:
        while self._lines is not None and version is not None and self._line < version:
            self._line = self._lines.readline() or b"\xff"
        return self._line == version


class PreviousCopy(NamedTuple):
    """An earlier copy on the target's mount, with its `Versions`."""

    directory: str
    lines: BinaryIO
    is_of_this_mount: bool


def version_of(path: bytes | None, status: os.stat_result) -> bytes | None:
    """Return a line that changes with the file. The lines of a tree sort in the order of its walk.

    A file without a `Walk.short_path` has none, and so never counts as unchanged.
    """
    if path is None:
        return None
    key = path.replace(b"/", b"\0").hex().encode()
    return b"%s %d %d %d %d\n" % (key, status.st_ino, status.st_ctime_ns, status.st_mtime_ns, status.st_size)


class Mirror:
    """Makes a directory equal to another one. Methods raise OSError with the path in the tree.

    Args:
        source: The directory to copy, on a mount that follows no symlinks.
        target: The directory to fill.
        on_copied: Called with each number of bytes that were copied.
        previous: Unchanged files become hard links to this copy.
        check: Called after each entry and each 16 MiB with the bytes that the tree takes so far. It raises to stop.
        leases: The leases of all trees that are copied together.
        left_out: Paths in the tree, such as `/media`, that are neither read in the source nor changed in the target.
    """

    def __init__(
        self,
        source: str,
        target: str,
        on_copied: Callable[[int], None],
        previous: PreviousCopy | None = None,
        check: Callable[[int], None] = lambda _: None,
        leases: Leases | None = None,
        left_out: Iterable[str] = (),
    ) -> None:
        self._left_out = frozenset(map(os.fsencode, left_out))
        self._source = source
        self._target = target
        self._on_copied = on_copied
        self._check = check
        self._leases = leases or Leases([source])
        self._previous = previous.directory if previous else ""
        self._previous_lines = previous.lines if previous else None
        self._trusts_previous = previous is not None and previous.is_of_this_mount
        self._shared = self._copied = Versions()
        """The versions that the previous copy has, and those that the first pass has copied."""
        self._lines: BinaryIO | None = None
        """Where the latest pass lists its versions."""
        self._first_names = Table()
        """The path of each file with several names, by `file_of`."""
        self._quiet_since_ns: int | None = None
        """During the first pass: files that have changed since are left to the final one."""
        self._direct_inodes = frozenset[int]()
        self._size_bytes = self._disk_bytes = 0

    def measure(self) -> tuple[int, int]:
        """Return the disk space that a copy of the source needs, and how much of that the previous copy lacks."""
        shared = Versions(self._previous_lines)
        seen = Table()
        total_bytes = 0
        new_bytes = 0
        with opened(self._source) as source, suppress(DirectoryMovedError):
            for path, status in entries_below(source, self._left_out):
                size = _bytes_to_copy(source, path, status) if seen.get(file_of(status)) is None else 0
                if status.st_nlink > 1 and not stat.S_ISDIR(status.st_mode):
                    seen[file_of(status)] = b""
                total_bytes += size
                new_bytes += 0 if version_of(path, status) in shared else size
        return total_bytes, new_bytes

    def first_pass(self, lines: BinaryIO, at_ns: int, direct_inodes: Iterable[int]) -> None:
        """Copy the files that are at rest, and list them in an empty file, which the next pass reads. Can be repeated.

        `direct_inodes` are the files that were open for writing with O_DIRECT at the time `at_ns`.
        """
        with opened(self._source) as source:
            if filesystem_type(source) not in _RELIABLE_TIMES:
                self._leases.ask_below(self._source)
                return
        self._quiet_since_ns = min(at_ns, time.time_ns()) - TIME_GRANULARITY_NS  # The clock may have been set back.
        self._direct_inodes = frozenset(direct_inodes)
        libc.syncfs(self._source)
        with suppress(DirectoryMovedError):  # The final pass copies the rest.
            self._pass(lines)
        self._quiet_since_ns = None

    def final_pass(self, lines: BinaryIO | None = None) -> int:
        """Return the size of the tree's files in bytes, counting hard links once. `lines` gets the `Versions`."""
        self._pass(lines)
        return min(self._size_bytes, SIZE_BYTES_MAX)

    def _pass(self, lines: BinaryIO | None) -> None:
        self._shared, self._copied, self._lines = Versions(self._previous_lines), Versions(self._lines), lines
        self._first_names = Table()
        self._size_bytes = self._disk_bytes = 0
        is_final = self._quiet_since_ns is None
        with opened(self._source) as source, opened(f"{self._target}/.") as target, self._walk(source, target) as walk:
            for name in walk:
                try:
                    if name:
                        self._entry(walk, name)
                    elif is_final:  # Not earlier, because new files would inherit a default ACL.
                        self._set_attributes(walk.directories[0], walk.directories[1], os.fstat(walk.directories[0]))
                except OSError as error:
                    if is_final or error.errno not in CHANGED_MEANWHILE:
                        raise

    def _walk(self, source: int, target: int) -> Walk:
        return Walk(source, target, left_out=self._left_out)

    def _entry(self, walk: Walk, name: bytes) -> None:
        source, target = walk.directories
        if (status := status_of(source, name)) is None:
            remove_entry(target, name)
        elif stat.S_ISDIR(status.st_mode):
            _ensure_directory(target, name)
            self._disk_bytes += status.st_blocks * 512
            self._check(self._disk_bytes)
            walk.enter()
        elif self._quiet_since_ns is None:
            self._file(walk, name, status)
        elif self._written_until_ns(status) < self._quiet_since_ns:
            try:
                self._file(walk, name, status)
            except BlockingIOError:
                self._leases.ask(source, name)
        elif stat.S_ISREG(status.st_mode):
            self._leases.ask(source, name)

    def _written_until_ns(self, status: os.stat_result) -> int:
        """Return the latest time at which a file's last write can have ended."""
        return status.st_ctime_ns + (_DIRECT_WRITE_NS_MAX if status.st_ino in self._direct_inodes else 0)

    def _file(self, walk: Walk, name: bytes, status: os.stat_result) -> None:
        source, target = walk.directories
        if status.st_nlink > 1 and (first_path := self._first_names.get(file_of(status))) is not None:
            parent, _, first_name = first_path.rpartition(b"/")
            directory = open_below(walk.roots[1], parent, os.O_PATH | os.O_DIRECTORY)
            try:
                _link(first_name, directory, target, name)
            except OSError as error:
                if error.errno != errno.EXDEV:  # A pool such as mergerfs may have the two directories on two disks.
                    raise
                self._copy(source, target, name, status)
            finally:
                os.close(directory)
            return
        listed_bytes = self._disk_bytes + _bytes_to_copy(source, name, status)
        self._update(source, target, name, walk.short_path, status)
        self._disk_bytes = max(self._disk_bytes, listed_bytes)  # It may have been shared, or have grown meanwhile.
        self._check(self._disk_bytes)
        self._size_bytes += status.st_size
        if status.st_nlink > 1:
            self._first_names[file_of(status)] = walk.path

    def _update(self, source: int, target: int, name: bytes, path: bytes | None, status: os.stat_result) -> None:
        version = version_of(path, status)
        is_known = version in self._copied
        if not is_known and path is not None and version in self._shared:
            is_known = self._share(os.fsencode(self._previous) + path, source, target, name, status)
        if not is_known:
            copied = self._copy(source, target, name, status)
            is_known = self._quiet_since_ns is not None and version_of(path, copied) == version
        if is_known and version is not None and self._lines is not None:
            self._lines.write(version)

    def _share(self, previous: bytes, source: int, target: int, name: bytes, status: os.stat_result) -> bool:
        """Link to the previous copy of a file, if that has room for all of its names. Return whether it was done."""
        try:
            if status.st_nlink > 1 and os.lstat(previous).st_nlink + status.st_nlink > LINKS_MAX:
                return False
            if not self._trusts_previous and not self._has_data_of(previous, source, name, status):
                return False
            _link(previous, None, target, name)
        except OSError as error:
            if error.errno not in (errno.EMLINK, errno.ENAMETOOLONG):
                raise
            return False
        return True

    def _has_data_of(self, previous: bytes, source: int, name: bytes, listed: os.stat_result) -> bool:
        if not stat.S_ISREG(listed.st_mode):
            return True
        with closing_fd(self._open(source, name, listed)) as original, opened(previous, None, FILE) as copy:
            _same_kind(original, listed, name)
            return has_same_data(original, copy, listed.st_size)

    def _copy(self, source: int, target: int, name: bytes, listed: os.stat_result) -> os.stat_result:
        """Replace an entry of the target. Return the status of the original, which may be newer than the listed one."""
        remove_entry(target, name)
        with closing_fd(self._open(source, name, listed)) as original:
            status = _same_kind(original, listed, name)
            if stat.S_ISREG(status.st_mode):
                with opened(name, target, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC) as writer:
                    copy_extents(original, writer, self._count)
                    self._set_attributes(original, writer, status)
                return status
            if stat.S_ISLNK(status.st_mode):
                os.symlink(os.readlink(b"", dir_fd=original), name, dir_fd=target)
            else:
                os.mknod(name, stat.S_IFMT(status.st_mode), status.st_rdev, dir_fd=target)
            with opened(name, target, ENTRY) as copy:
                _same_kind(copy, status, name)
                self._set_attributes(original, copy, status)
        return status

    def _open(self, source: int, name: bytes, listed: os.stat_result) -> int:
        """Open an original. Only the final pass waits for a lease; the first one gets BlockingIOError."""
        try:
            return os.open(name, FILE if stat.S_ISREG(listed.st_mode) else ENTRY, dir_fd=source)
        except BlockingIOError:
            if self._quiet_since_ns is not None:
                raise
            return self._leases.open_when_released(source, name)

    def _count(self, copied_bytes: int) -> None:
        self._disk_bytes += copied_bytes
        self._on_copied(copied_bytes)
        self._check(self._disk_bytes)

    def _set_attributes(self, source: int, target: int, status: os.stat_result) -> None:
        copy_attributes(f"/proc/self/fd/{source}", f"/proc/self/fd/{target}", status, _EXACT, follow=True)
        save_nfs4_acl(f"/proc/self/fd/{source}", f"/proc/self/fd/{target}")


def _bytes_to_copy(directory: int, path: bytes | None, status: os.stat_result) -> int:
    """Return the disk space of an entry's copy. Blocks that `fallocate` has only reserved become holes in it."""
    allocated_bytes = status.st_blocks * 512
    if path is None or allocated_bytes < _SMALL_FILE_BYTES or not stat.S_ISREG(status.st_mode):
        return allocated_bytes
    data_bytes = end = 0
    try:
        with closing_fd(open_below(directory, path, FILE)) as fd:
            while (start := next_data(fd, end, status.st_size)) < status.st_size:
                end = os.lseek(fd, start, os.SEEK_HOLE)
                data_bytes += end - start
    except OSError:  # It has a lease, or has changed. The copy reports any other error.
        return allocated_bytes
    return min(data_bytes, allocated_bytes)


def _same_kind(fd: int, expected: os.stat_result, name: bytes) -> os.stat_result:
    status = os.fstat(fd)
    if stat.S_IFMT(status.st_mode) != stat.S_IFMT(expected.st_mode):
        raise OSError(errno.ENXIO, "the file was replaced during the copy", name)
    return status


def _link(existing: bytes, existing_directory: int | None, directory: int, name: bytes) -> None:
    if (status := status_of(directory, name)) is not None:
        if file_of(status) == file_of(os.lstat(existing, dir_fd=existing_directory)):
            return
        remove_entry(directory, name)
    os.link(existing, name, src_dir_fd=existing_directory, dst_dir_fd=directory, follow_symlinks=False)


@contextmanager
def opened(name: str | bytes, directory: int | None = None, flags: int = DIRECTORY) -> Iterator[int]:
    fd = os.open(name, flags, 0o600, dir_fd=directory)
    try:
        yield fd
    finally:
        os.close(fd)


def status_of(directory: int, name: bytes) -> os.stat_result | None:
    try:
        return os.lstat(name, dir_fd=directory)
    except FileNotFoundError:
        return None


def _ensure_directory(directory: int, name: bytes) -> None:
    status = status_of(directory, name)
    if status is None or not stat.S_ISDIR(status.st_mode):
        remove_entry(directory, name)
        os.mkdir(name, 0o700, dir_fd=directory)


def remove_entry(directory: int, name: bytes) -> None:
    """Delete a file or a tree, if it exists."""
    try:
        os.unlink(name, dir_fd=directory)
    except FileNotFoundError:
        pass
    except IsADirectoryError:
        remove_tree(directory, name)
