"""Computes a digest of a tree's contents. It is the same for the same files, whenever and wherever they were written.

It covers type, permissions, owner, size, link target, device, xattrs and content, but not times, and not whether names
share a file. Standard library only, because workers import it.
"""

import contextlib
import hashlib
import os
import stat
from collections.abc import Iterable

from engine.drivers.linux.storage.tree.build_copy import Selection
from engine.drivers.linux.storage.tree.rooted import Root, joined, split, visible_entries
from engine.drivers.linux.storage.tree.xattrs import DIGEST_XATTR, is_private
from engine.lib.files import closing_fd

_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC
_ONLY_DIGEST = [os.fsdecode(DIGEST_XATTR)]


class TreeDigest:
    """Hashes files of one tree. With `use_cached_digests`, it trusts the digests in DIGEST_XATTR."""

    def __init__(self, root: Root, *, use_cached_digests: bool) -> None:
        self._root = root
        self._use_cached_digests = use_cached_digests

    def of(
        self,
        paths: Iterable[bytes],
        selected: Selection | None,
        *,
        follow: bool,
        named: bool,
        are_matches: bool = False,
    ) -> str:
        """Return the digest of all that a copy of these paths reads; "" if there are none, or one does not exist.

        `follow` follows a symlink at the end of a path, and `named` includes the paths' base names. If the paths
        `are_matches` of a wildcard, a dangling link counts as itself, because "" would mean that nothing has matched.
        """
        total = hashlib.sha256()
        status = None
        for path in paths:
            resolved = self._root.resolve(path, last=follow)
            status = self._root.stat(resolved)
            if status is None and are_matches:
                resolved = self._root.resolve(path, last=False)
                status = self._root.stat(resolved)
            if status is None:
                return ""
            total.update(os.path.basename(path) + b"\0" if named else b"\0")
            if stat.S_ISDIR(status.st_mode):
                with closing_fd(self._root.directory(resolved)) as fd:
                    total.update(_metadata(f"/proc/self/fd/{fd}/.", status))
                    self._directory(fd, b"", total, selected, [])
                    total.update(b"/")  # Otherwise its last entry would look like the next path.
            else:
                parent, name = split(resolved)
                with closing_fd(self._root.directory(parent)) as fd:
                    self._file(fd, name, status, total)
        return f"sha256:{total.hexdigest()}" if status else ""

    def _directory(
        self, fd: int, prefix: bytes, total: hashlib._Hash, selected: Selection | None, parents: list[bytes]
    ) -> None:
        """Hash the entries below a directory.

        `parents` holds the entries of the directories above that are not hashed yet. A copy creates them, with their
        attributes, as soon as something below is selected.
        """
        for name, status in visible_entries(fd):
            path = joined(prefix, name)
            is_selected = selected is None or selected(os.fsdecode(path))
            if is_selected and parents:
                total.update(b"".join(parents))
                parents.clear()
            if stat.S_ISDIR(status.st_mode):
                with closing_fd(os.open(name, _FLAGS, dir_fd=fd)) as child:
                    entry = path + b"\0" + _metadata(f"/proc/self/fd/{child}/.", status)
                    if is_selected:
                        total.update(entry)
                    else:
                        parents.append(entry)
                    self._directory(child, path, total, selected, parents)
                    del parents[-1:]
            elif is_selected:
                total.update(path + b"\0")
                self._file(fd, name, status, total)

    def _file(self, fd: int, name: bytes, status: os.stat_result, total: hashlib._Hash) -> None:
        os.fchdir(fd)  # There is no *at call for xattrs, and a path through /proc takes twice as long.
        total.update(_metadata(name, status))
        if stat.S_ISLNK(status.st_mode):
            total.update(os.readlink(name, dir_fd=fd))
        elif stat.S_ISREG(status.st_mode):
            with contextlib.suppress(OSError):
                if self._use_cached_digests:
                    total.update(os.getxattr(name, DIGEST_XATTR))
                    return
            with open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=fd), "rb", buffering=0) as file:
                total.update(hashlib.file_digest(file, "sha256").digest())


def _metadata(path: str | bytes, status: os.stat_result) -> bytes:
    size = 0 if stat.S_ISDIR(status.st_mode) else status.st_size
    head = f"{status.st_mode} {status.st_uid} {status.st_gid} {size} {status.st_rdev}\0".encode()
    listed = os.listxattr(path, follow_symlinks=False)
    if not listed or listed == _ONLY_DIGEST:
        return head
    names = sorted(name for name in listed if not name.startswith("trusted.") and not is_private(name))
    return head + b"".join(
        os.fsencode(name) + b"=" + os.getxattr(path, name, follow_symlinks=False).hex().encode() + b"\0"
        for name in names
    )
