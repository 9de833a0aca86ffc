"""Copies trees: content, owners, modes, times, xattrs and hard links. Standard library only, for workers.

Blocks are shared if the file system supports it. A target that containers can change must be on a mount that follows no
symlinks.
"""

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tree.xattrs import OVERLAY_PREFIX, is_private, list_xattrs
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.confinement.plans import IdMaps, IdRanges
from engine.lib.files import closing_fd
from engine.lib.removal import remove_tree

TIME_GRANULARITY_NS = 1_000_000_000
"""A file that has changed within this time may change again without getting another time stamp."""
_COPY_BYTES = 1 << 24
_COMPARE_BYTES = 1 << 20
_SMALL_BYTES = 32 << 10
"""A smaller file is read and written: two system calls instead of four, and few blocks that could be shared."""
_HOLES_UNKNOWN = errno.EIO
"""How CIFS can answer a search for holes. The rest of the file then counts as data; reading it reports a real fault."""


class Copy:
    """The settings and the state of one copy.

    Args:
        id_map: Changes the owners of the copy; None keeps them.
        is_layer: Also copy the overlay's own xattrs, which mark opaque directories.
        may_be_share: The target may be on a file system that cannot set the attributes of symlinks.
    """

    def __init__(self, id_map: IdMaps | None = None, *, is_layer: bool = False, may_be_share: bool = False) -> None:
        self.is_layer = is_layer
        self.links: dict[tuple[int, int], str] = {}
        """Where files with several names were copied to, by inode."""
        self._id_map = id_map
        self._links_have_attributes = None if may_be_share else True

    def links_have_attributes(self, target: int) -> bool:
        if self._links_have_attributes is None:
            self._links_have_attributes = can_set_attributes_of_links(target)
        return self._links_have_attributes

    def owner(self, status: os.stat_result) -> tuple[int, int]:
        if self._id_map is None:
            return status.st_uid, status.st_gid
        return _host_id(self._id_map["uids"], status.st_uid), _host_id(self._id_map["gids"], status.st_gid)


def _host_id(ranges: IdRanges, inside: int) -> int:
    for first, outside, size in ranges:
        if first <= inside < first + size:
            return outside + inside - first
    raise TaskError("invalid", f"Container ID {inside} cannot be mapped to a host ID")


def copy_tree(source: str, target: str, *, missing: bool = False) -> None:
    """Copy a directory's contents and attributes to another. With `missing`, copy only what the target lacks."""
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC
    with closing_fd(os.open(source, flags)) as source_fd, closing_fd(os.open(target, flags)) as target_fd:
        (_copy_missing if missing else copy_directory)(source_fd, target_fd, Copy())


def copy_directory(source: int, target: int, copy: Copy) -> None:
    """Copy everything below one directory fd to another, then the directory's attributes."""
    copy_entries(source, target, copy)
    copy_directory_attributes(source, target, copy)


def copy_entries(source: int, target: int, copy: Copy, *, without: Iterable[str] = ()) -> None:
    """Copy everything below one directory fd to another, except the entries with the names in `without`."""
    for name in sorted(set(os.listdir(source)).difference(without)):
        _copy_tree(source, target, name, os.stat(name, dir_fd=source, follow_symlinks=False), copy)


def copy_directory_attributes(source: int, target: int, copy: Copy) -> None:
    """Give one open directory the owner, mode, xattrs and times of another."""
    copy_attributes(f"/proc/self/fd/{source}", f"/proc/self/fd/{target}", os.fstat(source), copy, follow=True)


def copy_over(source: int, target: int, copy: Copy) -> None:
    """Like `copy_directory`, into a directory that has entries. They are replaced; directories are merged."""
    for name in sorted(os.listdir(source)):
        status = os.stat(name, dir_fd=source, follow_symlinks=False)
        with contextlib.suppress(FileNotFoundError):
            if not stat.S_ISDIR(os.lstat(name, dir_fd=target).st_mode):
                os.unlink(name, dir_fd=target)
            elif stat.S_ISDIR(status.st_mode):
                with _open_children(source, target, name) as (source_child, target_child):
                    copy_over(source_child, target_child, copy)
                continue
            else:
                remove_tree(target, os.fsencode(name))
        _copy_tree(source, target, name, status, copy)
    copy_directory_attributes(source, target, copy)


def _copy_missing(source: int, target: int, copy: Copy) -> None:
    """Copy what the target lacks, recursively. Existing files and the times of existing directories stay."""
    before = os.fstat(target)
    for name in sorted(os.listdir(source)):
        status = os.stat(name, dir_fd=source, follow_symlinks=False)
        try:
            existing = os.stat(name, dir_fd=target, follow_symlinks=False)
        except FileNotFoundError:
            _copy_tree(source, target, name, status, copy)
            continue
        if stat.S_ISDIR(status.st_mode) and stat.S_ISDIR(existing.st_mode):
            with _open_children(source, target, name) as (source_child, target_child):
                _copy_missing(source_child, target_child, copy)
    os.utime(target, ns=(before.st_atime_ns, before.st_mtime_ns))


def _copy_tree(source: int, target: int, name: str, status: os.stat_result, copy: Copy) -> None:
    if stat.S_ISDIR(status.st_mode):
        os.mkdir(name, 0o700, dir_fd=target)
        with _open_children(source, target, name) as (source_child, target_child):
            copy_directory(source_child, target_child, copy)
    else:
        _copy_file(source, target, name, status, copy)


@contextlib.contextmanager
def _open_children(source: int, target: int, name: str) -> Iterator[tuple[int, int]]:
    flags = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
    with (
        closing_fd(os.open(name, flags, dir_fd=source)) as source_child,
        closing_fd(os.open(name, flags, dir_fd=target)) as target_child,
    ):
        yield source_child, target_child


def _copy_file(source: int, target: int, name: str, status: os.stat_result, copy: Copy) -> None:
    source_path = f"/proc/self/fd/{source}/{name}"
    target_path = f"/proc/self/fd/{target}/{name}"
    first = copy.links.get((status.st_dev, status.st_ino)) if status.st_nlink > 1 else None
    if first is not None:
        os.link(first, target_path, follow_symlinks=False)
        return
    if stat.S_ISREG(status.st_mode):
        copy_content(source, target, name)
    elif stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(name, dir_fd=source), name, dir_fd=target)
    elif stat.S_ISSOCK(status.st_mode):
        return
    else:
        os.mknod(name, status.st_mode, status.st_rdev, dir_fd=target)
    if not stat.S_ISLNK(status.st_mode) or copy.links_have_attributes(target):
        copy_attributes(source_path, target_path, status, copy, follow=False)
    if status.st_nlink > 1:
        # Store the path, because a closed fd's number can be reused for another directory.
        copy.links[status.st_dev, status.st_ino] = os.readlink(f"/proc/self/fd/{target}") + "/" + name


def copy_content(
    source: int,
    target: int,
    name: str | bytes,
    new_name: str | bytes | None = None,
    finish: Callable[[int, int], None] | None = None,
    mode: int = 0o600,
) -> None:
    """Copy a regular file's content to a new file in another directory, then call `finish` with both descriptors."""
    # Non-blocking, because a container may have replaced the file by a FIFO.
    with closing_fd(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=source)) as reader:
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
        with closing_fd(os.open(name if new_name is None else new_name, flags, mode, dir_fd=target)) as writer:
            head = os.read(reader, _SMALL_BYTES)
            if len(head) == _SMALL_BYTES or os.write(writer, head) < len(head):
                copy_extents(reader, writer)
            if finish is not None:
                finish(reader, writer)


def copy_extents(reader: int, writer: int, on_copied: Callable[[int], None] | None = None) -> None:
    """Copy the parts of a file that hold data. Holes stay holes, so a sparse file cannot fill the disk."""
    size = os.fstat(reader).st_size
    position = 0
    while (position := next_data(reader, position, size)) < size:
        end = _next_hole(reader, position, size)
        while position < end and (copied := _copy_range(reader, writer, position, min(end - position, _COPY_BYTES))):
            position += copied
            if on_copied is not None:
                on_copied(copied)
        position = end
    os.ftruncate(writer, size)


def next_data(fd: int, offset: int, size: int) -> int:
    """Return where a file's next data is from an offset on, or `size` if the rest is a hole."""
    try:
        return os.lseek(fd, offset, os.SEEK_DATA) if offset < size else size
    except OSError as error:
        if error.errno == _HOLES_UNKNOWN:
            return offset
        if error.errno != errno.ENXIO:
            raise
        return size


def _next_hole(fd: int, offset: int, size: int) -> int:
    try:
        return os.lseek(fd, offset, os.SEEK_HOLE)
    except OSError as error:
        if error.errno != _HOLES_UNKNOWN:
            raise
        return size


def has_same_data(first: int, second: int, size: int) -> bool:
    """Compare two open files of this size. Holes are skipped, because reading a huge one would take hours."""
    offset = 0
    while (offset := min(next_data(fd, offset, size) for fd in (first, second))) < size:
        if os.pread(first, _COMPARE_BYTES, offset) != os.pread(second, _COMPARE_BYTES, offset):
            return False
        offset += _COMPARE_BYTES
    return True


def _copy_range(reader: int, writer: int, offset: int, size: int) -> int:
    try:
        return kernel.copy_file_range(reader, writer, offset, size)
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS):
            raise
        os.lseek(writer, offset, os.SEEK_SET)
        return os.sendfile(writer, reader, offset, size)


def copy_attributes(source: str, target: str, status: os.stat_result, copy: Copy, *, follow: bool) -> None:
    """Give a file the owner, mode and times in `status`, and the xattrs of another."""
    os.chown(target, *copy.owner(status), follow_symlinks=follow)
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(target, stat.S_IMODE(status.st_mode))
    copy_xattrs(source, target, follow=follow, with_overlay=copy.is_layer)
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=follow)


def can_set_attributes_of_links(directory: int) -> bool:
    """Try it on a link without a target. SFTP would set the time and the owner of the target instead."""
    name = f".ishmael-{os.urandom(8).hex()}"
    os.symlink(f"{name}-missing", name, dir_fd=directory)
    try:
        os.utime(name, dir_fd=directory, follow_symlinks=False)
    except FileNotFoundError:
        return False
    finally:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(name, dir_fd=directory)
    return True


def copy_xattrs(source: str | int, target: str | int, *, follow: bool, with_overlay: bool = False) -> None:
    """Copy all xattrs except those of the engine, and by default those of the overlay."""
    for name in list_xattrs(source, follow=follow):
        if not is_private(name) or (with_overlay and os.fsencode(name).startswith(OVERLAY_PREFIX)):
            try:
                os.setxattr(target, name, os.getxattr(source, name, follow_symlinks=follow), follow_symlinks=follow)
            except OSError as error:
                if error.errno not in (errno.ENOTSUP, errno.EPERM):
                    raise  # The volume's file system may support fewer xattrs than the image's.
