"""Computes a digest of a tree's contents. It is the same for the same files, whenever and wherever they were written.

It covers type, permissions, owner, size, link target, device, xattrs and content, but not times, and not whether names
share a file. Standard library only, because workers import it.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from collections.abc import Iterable

from engine.drivers.linux.storage.tree.build_copy import Selection
from engine.drivers.linux.storage.tree.rooted import Root, joined, split
from engine.drivers.linux.storage.tree.spilling import sorted_names
from engine.drivers.linux.storage.tree.xattrs import DIGEST_XATTR, is_private

_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_ONLY_DIGEST = [os.fsdecode(DIGEST_XATTR)]


class TreeDigest:
    """noted: whether to use the digests in DIGEST_XATTR."""

    def __init__(self, root: Root, *, noted: bool) -> None:
        self._root = root
        self._noted = noted

    def of(self, paths: Iterable[bytes], selected: Selection | None, *, follow: bool, named: bool) -> str:
        """Return the digest of all that a copy of these paths reads; "" if there is none, or one does not exist.
        follow: also follow the last part. named: include the names."""
        total, found = hashlib.sha256(), None
        for path in paths:
            place = self._root.resolve(path, last=follow)
            found = self._root.stat(place)
            if found is None:
                return ""
            total.update(os.path.basename(path) + b"\0" if named else b"\0")
            if stat.S_ISDIR(found.st_mode):
                fd = self._root.directory(place)
                try:
                    total.update(_head(f"/proc/self/fd/{fd}/.", found))
                    self._directory(fd, b"", total, selected, [])
                    total.update(b"/")  # Otherwise its last entry would look like the next path.
                finally:
                    os.close(fd)
            else:
                parent, name = split(place)
                fd = self._root.directory(parent)
                try:
                    self._file(fd, name, found, total)
                finally:
                    os.close(fd)
        return f"sha256:{total.hexdigest()}" if found else ""

    def _directory(
        self, fd: int, below: bytes, total: hashlib._Hash, selected: Selection | None, parents: list[bytes]
    ) -> None:
        """parents: the entries of the directories above that are not in the digest yet. A copy creates them with their
        attributes as soon as something below is selected."""
        for name in sorted_names(fd):
            path = joined(below, name)
            found = os.stat(name, dir_fd=fd, follow_symlinks=False)
            wanted = selected is None or selected(os.fsdecode(path))
            if wanted and parents:
                total.update(b"".join(parents))
                parents.clear()
            if stat.S_ISDIR(found.st_mode):
                child = os.open(name, _FLAGS, dir_fd=fd)
                try:
                    entry = path + b"\0" + _head(f"/proc/self/fd/{child}/.", found)
                    if wanted:
                        total.update(entry)
                    else:
                        parents.append(entry)
                    self._directory(child, path, total, selected, parents)
                    del parents[-1:]
                finally:
                    os.close(child)
            elif wanted:
                total.update(path + b"\0")
                self._file(fd, name, found, total)

    def _file(self, fd: int, name: bytes, found: os.stat_result, total: hashlib._Hash) -> None:
        os.fchdir(fd)  # There is no *at call for xattrs, and a path through /proc takes twice as long.
        total.update(_head(name, found))
        if stat.S_ISLNK(found.st_mode):
            total.update(os.readlink(name, dir_fd=fd))
        elif stat.S_ISREG(found.st_mode):
            with contextlib.suppress(OSError):
                if self._noted:
                    total.update(os.getxattr(name, DIGEST_XATTR))
                    return
            with open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=fd), "rb", buffering=0) as file:
                total.update(hashlib.file_digest(file, "sha256").digest())


def _head(path: str | bytes, found: os.stat_result) -> bytes:
    size = 0 if stat.S_ISDIR(found.st_mode) else found.st_size
    head = f"{found.st_mode} {found.st_uid} {found.st_gid} {size} {found.st_rdev}\0".encode()
    listed = os.listxattr(path, follow_symlinks=False)
    if not listed or listed == _ONLY_DIGEST:
        return head
    names = sorted(name for name in listed if not name.startswith("trusted.") and not is_private(name))
    return head + b"".join(
        os.fsencode(name) + b"=" + os.getxattr(path, name, follow_symlinks=False).hex().encode() + b"\0"
        for name in names
    )
