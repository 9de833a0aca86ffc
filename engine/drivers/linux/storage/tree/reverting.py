"""Compares a tree with a snapshot of it, and puts it back in place. Standard library only, for workers."""

import os
import stat
from collections.abc import Iterable, Iterator
from typing import BinaryIO, override

from engine.drivers.linux.storage.tree.copying import can_set_attributes_of_links, copy_xattrs, has_same_data
from engine.drivers.linux.storage.tree.mirroring import (
    LINKS_MAX,
    Mirror,
    Versions,
    opened,
    remove_entry,
    status_of,
    version_of,
)
from engine.drivers.linux.storage.tree.spilling import Table, inode_of
from engine.drivers.linux.storage.tree.walking import CHANGED_MEANWHILE, ENTRY, FILE, Walk
from engine.drivers.linux.storage.tree.xattrs import NFS4_ACL_XATTR, is_data, list_xattrs, nfs4_acl_to_restore


class Reversion(Mirror):
    """A mirror from a snapshot, with its `versions`, to the present tree. It leaves alone what is equal in both."""

    def __init__(self, snapshot: str, present: str, versions: BinaryIO | None, left_out: Iterable[str] = ()) -> None:
        super().__init__(snapshot, present, lambda _: None, left_out=left_out)
        self._unchanged = Versions(versions)
        self._kept = Table()
        """The present files with several names that have stayed, by inode. Each can stand for only one file."""
        self._links_have_attributes: bool | None = None

    def make_room(self) -> None:
        """Delete what was added or has grown. Otherwise a file that fills the disk would stop those before it."""
        with opened(self._source) as snapshot, opened(self._target) as present, self._walk(snapshot, present) as walk:
            for name in filter(None, walk):
                before, now = (status_of(directory, name) for directory in walk.directories)
                if now is None:
                    continue
                if before is not None and stat.S_ISDIR(before.st_mode) and stat.S_ISDIR(now.st_mode):
                    walk.enter()
                elif before is None or stat.S_ISDIR(now.st_mode) or now.st_size > before.st_size:
                    remove_entry(walk.directories[1], name)

    def changes(self) -> Iterator[tuple[str, bytes]]:
        """Yield `A`, `C` or `D` and the path of each entry that was added, changed or deleted since the snapshot."""
        with opened(self._source) as snapshot, opened(self._target) as present, self._walk(snapshot, present) as walk:
            if _has_other_attributes(snapshot, present):
                yield "C", b"/"
            for name in filter(None, walk):
                try:
                    kind = self._change(walk, name)
                except OSError as error:
                    if error.errno not in CHANGED_MEANWHILE:
                        raise
                    kind = "C"
                if kind:
                    yield kind, walk.path

    def _change(self, walk: Walk, name: bytes) -> str:
        """Return how an entry has changed; "" if it has not. A directory that both trees have is entered."""
        snapshot, present = walk.directories
        before = status_of(snapshot, name)
        now = status_of(present, name)
        if before is None or now is None:
            return "D" if before else "A"
        if stat.S_ISDIR(before.st_mode) and stat.S_ISDIR(now.st_mode):
            walk.enter()
            return "C" if _has_other_attributes(*walk.directories) else ""
        return "" if self._is_unchanged(snapshot, present, name, version_of(walk.short_path, now)) else "C"

    @override
    def _file(self, walk: Walk, name: bytes, status: os.stat_result) -> None:
        # On a share that ignores case, the kernel may still find `Readme` after `make_room` has deleted `README`.
        if not walk.is_listed_by_all:
            remove_entry(walk.directories[1], name)
        super()._file(walk, name, status)

    @override
    def _update(self, source: int, target: int, name: bytes, path: bytes | None, status: os.stat_result) -> None:
        now = status_of(target, name)
        # Its present names are removed only as the walk reaches them, so it needs room for those of the snapshot too.
        can_stay = now and self._kept.get(inode_of(now)) is None and now.st_nlink + status.st_nlink <= LINKS_MAX
        if now is None or not can_stay or not self._is_unchanged(source, target, name, version_of(path, now)):
            if stat.S_ISLNK(status.st_mode) and self._links_have_attributes is None:
                self._links_have_attributes = can_set_attributes_of_links(target)
            self._copy(source, target, name, status)
        elif now.st_nlink > 1:
            self._kept[inode_of(now)] = b""

    def _is_unchanged(self, snapshot: int, present: int, name: bytes, version: bytes | None) -> bool:
        try:
            return version in self._unchanged or _are_equal(snapshot, present, name)
        except BlockingIOError:  # A file with a write lease cannot be read now, but it can be replaced.
            return False

    @override
    def _set_attributes(self, source: int, target: int, status: os.stat_result) -> None:
        if self._links_have_attributes or not stat.S_ISLNK(status.st_mode):
            revert_attributes(source, target, status)


def revert_attributes(source: int, target: int, status: os.stat_result) -> None:
    """Give an open entry the attributes of its copy `source`, whose status is `status`.

    Only what differs is set, because a share may refuse even a call that would change nothing.
    """
    path = f"/proc/self/fd/{target}"
    set_owner_and_mode(target, owner_of(status), stat.S_IMODE(status.st_mode))
    if (present := _xattrs(target)) != _xattrs(source):
        for name in present:  # All of them, because old and new values may not fit side by side.
            os.removexattr(path, name)
        copy_xattrs(f"/proc/self/fd/{source}", path, follow=True, with_overlay=True)
    if acl := _acl_to_restore(source, target):
        os.setxattr(path, NFS4_ACL_XATTR, acl)
    if os.fstat(target).st_mtime_ns != status.st_mtime_ns:
        try:
            os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
        except PermissionError:
            # Only the owner may set a time. That of a directory only tells that its entries have changed.
            if not stat.S_ISDIR(status.st_mode):
                raise


def set_owner_and_mode(fd: int, owner: tuple[int, int] | None, mode: int | None) -> None:
    """Give an open file an owner and a mode, unless it has them. None leaves one as it is."""
    path = f"/proc/self/fd/{fd}"
    if owner is not None and owner != owner_of(os.fstat(fd)):
        os.chown(path, *owner)
    status = os.fstat(fd)  # A change of the owner clears the set-id bits.
    if mode is not None and mode != stat.S_IMODE(status.st_mode) and not stat.S_ISLNK(status.st_mode):
        os.chmod(path, mode)


def owner_of(status: os.stat_result) -> tuple[int, int]:
    return status.st_uid, status.st_gid


def _are_equal(snapshot: int, present: int, name: bytes) -> bool:
    """Return whether an entry has the same attributes and content in two directories."""
    with opened(name, snapshot, ENTRY) as before, opened(name, present, ENTRY) as now:
        status = os.fstat(before)
        if attributes_of(before) != attributes_of(now) or status.st_size != os.fstat(now).st_size:
            return False
        if _acl_to_restore(before, now):
            return False
        if stat.S_ISLNK(status.st_mode):
            return os.readlink(b"", dir_fd=before) == os.readlink(b"", dir_fd=now)
    if not stat.S_ISREG(status.st_mode):
        return True
    with opened(name, snapshot, FILE) as before, opened(name, present, FILE) as now:
        return has_same_data(before, now, status.st_size)


def _has_other_attributes(snapshot: int, present: int) -> bool:
    """Compare two directories without their times, which only tell that entries have changed."""
    return attributes_of(snapshot)[1:] != attributes_of(present)[1:] or bool(_acl_to_restore(snapshot, present))


def _acl_to_restore(snapshot: int, present: int) -> bytes | None:
    return nfs4_acl_to_restore(f"/proc/self/fd/{snapshot}", f"/proc/self/fd/{present}")


def attributes_of(fd: int) -> tuple[object, ...]:
    """Return what a restore sets besides the content, beginning with the time of modification."""
    status = os.fstat(fd)
    return status.st_mtime_ns, status.st_mode, status.st_uid, status.st_gid, status.st_rdev, _xattrs(fd)


def _xattrs(fd: int) -> dict[str, bytes]:
    path = f"/proc/self/fd/{fd}"
    return {name: os.getxattr(path, name) for name in list_xattrs(path) if is_data(name)}
