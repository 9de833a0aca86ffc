"""Creates files from tar entries below one directory, and never outside it.

Owns the two ways to apply entries: as a layer (whiteouts are converted to the overlay's, implied directories are
recorded), and as a copy into a container (`docker cp`: merge, replace or refuse).

Every parent is opened with openat2(RESOLVE_IN_ROOT). Symlinks, `..` and absolute links therefore resolve inside the
root as after chroot, whatever earlier entries created there. The last component is never followed. Directory fds are
cached by the name in the archive. Replacing anything except a regular file clears the cache, because a cached name may
then refer to another directory. Standard library only, because workers import it.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterable
from posixpath import normpath

from engine.drivers.linux.libc import RESOLVE_IN_ROOT, RESOLVE_NO_XDEV, openat2
from engine.drivers.linux.storage.tar.reader import (
    BLOCK_DEVICE,
    CHARACTER,
    DIRECTORY,
    FIFO,
    LINK,
    REGULAR,
    SOCKET,
    SYMLINK,
    Entry,
    TarReader,
)
from engine.drivers.linux.storage.tree.overlay_view import is_whiteout
from engine.drivers.linux.storage.tree.spilling import Table
from engine.drivers.linux.storage.tree.walking import PATH_MAX, open_below
from engine.drivers.linux.storage.tree.xattrs import OPAQUE_XATTR, UNPRIVILEGED, is_data, is_private
from engine.lib.files import closing_fd
from engine.lib.removal import remove_tree

WHITEOUT_PREFIX = b".wh."
WHITEOUT_META_PREFIX = b".wh..wh."
OPAQUE_MARKER = b".wh..wh..opq"

_DIR_CACHE_MAX = 256
_IMPLIED_MODE = 0o755
_DEFAULT_ACL = b"system.posix_acl_default"
_ACLS = (b"system.posix_acl_access", _DEFAULT_ACL)
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
_PATH_DIR = os.O_PATH | os.O_DIRECTORY
_NODES = {CHARACTER: stat.S_IFCHR, BLOCK_DEVICE: stat.S_IFBLK, FIFO: stat.S_IFIFO, SOCKET: stat.S_IFSOCK}


class UnpackError(ValueError):
    """An entry requests something that is not allowed."""


class Rules:
    """How entries are applied.

    Attributes:
        layer: Convert whiteouts, and refuse to cross a mount.
        merged: The parent layer is in the same tree, so whiteouts delete from it.
        keep_directories: Never replace a directory by another type, or the reverse (`noOverwriteDirNonDir`).
        owner: The uid and gid that replace the archive's (`copyUIDGID`).
        exact: For a snapshot: apply the entry `./` to the root as for a layer, keep the overlay's xattrs, and
            accept paths of any length.
    """

    __slots__ = ("exact", "keep_directories", "layer", "merged", "owner")

    def __init__(
        self,
        *,
        layer: bool,
        merged: bool = False,
        keep_directories: bool = False,
        owner: tuple[int, int] | None = None,
        exact: bool = False,
    ) -> None:
        self.layer = layer
        self.merged = merged
        self.keep_directories = keep_directories
        self.owner = owner
        self.exact = exact


class Unpacker:
    """Applies one archive below `root_fd` / `destination`. Set the umask to 0 before."""

    def __init__(self, root_fd: int, rules: Rules, destination: bytes = b"") -> None:
        self._root_fd = root_fd
        self._rules = rules
        self._resolve = RESOLVE_IN_ROOT | (RESOLVE_NO_XDEV if rules.layer else 0)
        self._destination = destination.strip(b"/")
        self._dirs: dict[bytes, int] = {}
        self._directory_times = Table()
        """The times of directories in ns, as digits."""
        self._created: set[bytes] = set()
        """The paths that this archive created, if it is merged with existing files."""
        self._has_default_acl = False
        """Whether the archive has given a directory a default ACL, which masks the mode of each new file in it."""
        self._makers: dict[int, Callable[[Entry, int, bytes, TarReader], None]] = {
            REGULAR: self._regular,
            DIRECTORY: self._directory,
            SYMLINK: self._symlink,
            LINK: self._hard_link,
            CHARACTER: self._node,
            BLOCK_DEVICE: self._node,
            FIFO: self._node,
            SOCKET: self._node,
        }
        self.size = 0
        """Bytes of file content that were written."""
        self.entries = 0
        self.implied = Table()
        """Directories of a layer that were created only because something is in them, as keys."""

    def apply(self, reader: TarReader, entries: Iterable[Entry] | None = None) -> None:
        """Apply all or some entries, then the times of directories. Raises UnpackError, TarError, OSError."""
        try:
            for entry in reader if entries is None else entries:
                self.entries += 1
                try:
                    self._apply_one(entry, reader)
                except OverflowError as error:  # An owner or a device number does not fit its system call.
                    raise UnpackError(f"{_text(entry.name)}: a number is out of range: {error}") from error
                except OSError as error:
                    if not UNPRIVILEGED or error.errno != errno.EINVAL:
                        raise
                    remedy = (
                        f"check that the host's /etc/subuid and /etc/subgid have ids for {entry.uid}:{entry.gid}; "
                        "a rootless engine reads them again after `ishmaeld teardown --rootless`"
                    )
                    raise UnpackError(f"{_text(entry.name)}: invalid argument: {remedy}") from error
            for path, mtime_ns in self._directory_times.items():
                self._set_directory_time(path, int(mtime_ns))
        finally:
            self._forget_dirs()

    def _apply_one(self, entry: Entry, reader: TarReader) -> None:
        name = entry.name
        path = _clean(name)
        parent, _, base = path.rpartition(b"/")
        if not base:
            if entry.kind == DIRECTORY:
                self._root_entry(entry)
            return
        if self._rules.layer and base.startswith(WHITEOUT_PREFIX):
            if self._rules.merged:
                self._remove(parent, base)
            else:
                self._whiteout(self._parent(parent), parent, base)
            return
        directory = self._parent(parent)
        if self._rules.merged:
            self._record_created(path)
        self._makers[entry.kind](entry, directory, base, reader)
        if entry.kind == DIRECTORY:
            self._directory_times[path] = b"%d" % entry.mtime_ns
            self.implied.pop(path)

    # --- kinds -------------------------------------------------------------------------------------------------------

    def _regular(self, entry: Entry, directory: int, base: bytes, reader: TarReader) -> None:
        try:
            fd = os.open(base, _CREATE, entry.mode & 0o777, dir_fd=directory)
        except FileExistsError:
            self._make_room(entry, directory, base)
            fd = os.open(base, _CREATE, entry.mode & 0o777, dir_fd=directory)
        with closing_fd(fd):
            if entry.sparse is not None:
                _write_sparse(fd, entry, reader)
            elif (small := reader.buffered_data()) is not None:
                _write_all(fd, small)
            else:
                for chunk in reader.chunks():
                    _write_all(fd, chunk)
            uid, gid = self._rules.owner or (entry.uid, entry.gid)
            os.fchown(fd, uid, gid)
            if entry.mode & 0o7000 or self._has_default_acl:
                os.fchmod(fd, entry.mode)  # set after the owner, because changing the owner clears these bits
            if entry.xattrs:
                self._set_xattrs(entry, directory, base)
            os.utime(fd, ns=(entry.mtime_ns, entry.mtime_ns))
        self.size += entry.size

    def _directory(self, entry: Entry, directory: int, base: bytes, reader: TarReader) -> None:
        try:
            os.mkdir(base, entry.mode, dir_fd=directory)
        except FileExistsError:
            status = os.stat(base, dir_fd=directory, follow_symlinks=False)
            if not stat.S_ISDIR(status.st_mode):
                self._make_room(entry, directory, base)
                os.mkdir(base, entry.mode, dir_fd=directory)
                if self._rules.layer and is_whiteout(status):
                    _set_opaque(directory, base)  # a whiteout hid the lower directory, so this one starts empty
        self._finish(entry, directory, base)

    def _symlink(self, entry: Entry, directory: int, base: bytes, reader: TarReader) -> None:
        try:
            os.symlink(entry.link, base, dir_fd=directory)
        except FileExistsError:
            self._make_room(entry, directory, base)
            os.symlink(entry.link, base, dir_fd=directory)
        self._finish(entry, directory, base)
        self.size += len(entry.link)

    def _hard_link(self, entry: Entry, directory: int, base: bytes, reader: TarReader) -> None:
        target_parent, _, target = _clean(entry.link).rpartition(b"/")
        if not target:
            raise UnpackError(f"invalid hardlink {_text(entry.name)!r} -> {_text(entry.link)!r}")
        if len(self._dirs) >= _DIR_CACHE_MAX - 1:  # or opening one of the two directories would close the other
            self._forget_dirs(keep=directory)
        source = self._parent(target_parent, make=False)
        try:
            status = os.stat(base, dir_fd=directory, follow_symlinks=False)
        except FileNotFoundError:
            status = None
        if status is not None:
            target_status = os.stat(target, dir_fd=source, follow_symlinks=False)
            if (target_status.st_dev, target_status.st_ino) == (status.st_dev, status.st_ino):
                return  # a link to itself, or one that exists
            self._make_room(entry, directory, base)
            source = self._parent(target_parent, make=False)
            directory = self._parent(_clean(entry.name).rpartition(b"/")[0])
        os.link(target, base, src_dir_fd=source, dst_dir_fd=directory, follow_symlinks=False)
        if not self._rules.exact and not stat.S_ISLNK(os.stat(base, dir_fd=directory, follow_symlinks=False).st_mode):
            self._finish(entry, directory, base)  # as in moby, the last name's attributes apply to the file

    def _node(self, entry: Entry, directory: int, base: bytes, reader: TarReader) -> None:
        kind = _NODES[entry.kind]
        device = os.makedev(entry.major, entry.minor)
        try:
            os.mknod(base, kind | entry.mode, device, dir_fd=directory)
        except PermissionError:
            if self._rules.layer and not UNPRIVILEGED:
                raise
            return  # Devices cannot be created in a user namespace. moby omits them too.
        except FileExistsError:
            self._make_room(entry, directory, base)
            os.mknod(base, kind | entry.mode, device, dir_fd=directory)
        self._finish(entry, directory, base)

    def _whiteout(self, directory: int, parent: bytes, base: bytes) -> None:
        if base == OPAQUE_MARKER:
            _set_opaque(directory, b".")
            return
        if base.startswith(WHITEOUT_META_PREFIX):
            return  # AUFS's own metadata (.wh..wh.plnk, .wh..wh.aufs), which is not part of the image
        hidden = _hidden(parent, base)
        try:
            os.mknod(hidden, stat.S_IFCHR, 0, dir_fd=directory)
        except FileExistsError:
            # A whiteout hides entries of lower layers, never those of its own layer (OCI layer.md). A file of this
            # layer hides the lower one anyway; a directory must not be merged with it.
            if stat.S_ISDIR(os.stat(hidden, dir_fd=directory, follow_symlinks=False).st_mode):
                _set_opaque(directory, hidden)

    def _record_created(self, path: bytes) -> None:
        """Record a path and its parent directories."""
        while path and path not in self._created:
            self._created.add(path)
            path = path.rpartition(b"/")[0]

    def _remove(self, parent: bytes, base: bytes) -> None:
        """Apply a whiteout in a merged tree: delete what it hides, except files of this layer."""
        if base != OPAQUE_MARKER and base.startswith(WHITEOUT_META_PREFIX):
            return
        directory = self._parent(parent)
        self._record_created(parent)
        if base == OPAQUE_MARKER:
            self._remove_below(directory, parent)
        else:
            self._remove_one(directory, parent, _hidden(parent, base))
        self._forget_dirs()

    def _remove_one(self, directory: int, parent: bytes, name: bytes) -> None:
        path = parent + b"/" + name if parent else name
        try:
            status = os.stat(name, dir_fd=directory, follow_symlinks=False)
        except FileNotFoundError:
            return
        is_directory = stat.S_ISDIR(status.st_mode)
        if path not in self._created:
            if is_directory:
                remove_tree(directory, name)
            else:
                os.unlink(name, dir_fd=directory)
        elif is_directory:
            with closing_fd(os.open(name, _PATH_DIR | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)) as below:
                self._remove_below(below, path)

    def _remove_below(self, directory: int, path: bytes) -> None:
        for name in os.listdir(f"/proc/self/fd/{directory}"):
            self._remove_one(directory, path, os.fsencode(name))

    def _root_entry(self, entry: Entry) -> None:
        """Apply the entry `./` to the root. A container's destination keeps its attributes, as in moby."""
        if not (self._rules.layer or self._rules.exact):
            return
        if entry.xattrs and not self._rules.exact:
            # moby ignores this entry. Its ACLs would restrict all files of the layer.
            entry.xattrs = {name: value for name, value in entry.xattrs.items() if name not in _ACLS}
        self._finish(entry, self._root_fd, b".")
        self._directory_times[b""] = b"%d" % entry.mtime_ns

    def _finish(self, entry: Entry, directory: int, base: bytes) -> None:
        """Set owner, mode, xattrs and time of anything except a regular file."""
        uid, gid = self._rules.owner or (entry.uid, entry.gid)
        os.chown(base, uid, gid, dir_fd=directory, follow_symlinks=False)
        if entry.kind != SYMLINK:
            os.chmod(base, entry.mode, dir_fd=directory)
        if entry.xattrs:
            self._set_xattrs(entry, directory, base)
        os.utime(base, ns=(entry.mtime_ns, entry.mtime_ns), dir_fd=directory, follow_symlinks=False)

    def _set_xattrs(self, entry: Entry, directory: int, base: bytes) -> None:
        os.fchdir(directory)  # there is no *at call for xattrs, and /proc may be anything inside a container
        for name, value in (entry.xattrs or {}).items():
            # An image must not control the overlay (redirect, metacopy). moby's own archives never have these xattrs.
            if not is_data(name) if self._rules.exact else is_private(name):
                continue
            self._has_default_acl |= name == _DEFAULT_ACL
            try:
                os.setxattr(base, name, value, follow_symlinks=False)
            except OSError as error:
                # As in moby, it is not an error if the file system has no xattrs, or refuses user.* on a link.
                if error.errno not in (errno.ENOTSUP, errno.EPERM):
                    raise

    # --- paths -------------------------------------------------------------------------------------------------------

    def _make_room(self, entry: Entry, directory: int, base: bytes) -> None:
        """Remove what is in the way. Not called for a directory that replaces a directory."""
        status = os.stat(base, dir_fd=directory, follow_symlinks=False)
        is_directory = stat.S_ISDIR(status.st_mode)
        if self._rules.keep_directories and is_directory != (entry.kind == DIRECTORY):
            name = _text(_clean(entry.name))
            if is_directory:
                raise UnpackError(
                    f'cannot overwrite directory "{name}" with non-directory "{_text(self._absolute_destination())}"'
                )
            raise UnpackError(
                f'cannot overwrite non-directory "{name}" with directory "{_text(self._absolute_destination())}"'
            )
        if is_directory:
            remove_tree(directory, base)
        else:
            os.unlink(base, dir_fd=directory)
        if not stat.S_ISREG(status.st_mode):
            self._forget_dirs(keep=directory)

    def _absolute_destination(self) -> bytes:
        return b"/" + self._destination

    def _parent(self, parent: bytes, *, make: bool = True) -> int:
        """Return an O_PATH fd of a directory by its name in the archive. Creates it if it is missing."""
        fd = self._dirs.get(parent)
        if fd is not None:
            return fd
        if len(self._dirs) >= _DIR_CACHE_MAX:
            self._forget_dirs()
        path = self._destination + b"/" + parent if self._destination else parent
        if self._rules.exact and len(path) >= PATH_MAX:  # Such a directory must have had an entry of its own.
            return self._dirs.setdefault(parent, open_below(self._root_fd, path, _PATH_DIR))
        try:
            fd = openat2(self._root_fd, path or b".", _PATH_DIR, resolve=self._resolve)
        except FileNotFoundError:
            if not make or not parent:
                raise
            fd = self._make_parent(parent, path)
        except NotADirectoryError:
            if not make:
                raise
            fd = self._make_parent(parent, path)
        if self._rules.merged and self._directory_times.get(parent) is None:
            # Existing directories of lower layers keep their times, as in an overlay.
            self._directory_times[parent] = b"%d" % os.fstat(fd).st_mtime_ns
        self._dirs[parent] = fd
        return fd

    def _make_parent(self, parent: bytes, path: bytes) -> int:
        """Create a missing directory after its parents. In a layer, it replaces a whiteout."""
        grandparent, _, base = parent.rpartition(b"/")
        directory = self._parent(grandparent)
        try:
            os.mkdir(base, _IMPLIED_MODE, dir_fd=directory)
        except FileExistsError:
            status = os.stat(base, dir_fd=directory, follow_symlinks=False)
            is_from_lower_layer = self._rules.merged and parent not in self._created
            if not is_from_lower_layer and (not self._rules.layer or not is_whiteout(status)):
                raise UnpackError(f'"{_text(parent)}" is not a directory') from None
            os.unlink(base, dir_fd=directory)
            os.mkdir(base, _IMPLIED_MODE, dir_fd=directory)
            if not is_from_lower_layer:
                _set_opaque(directory, base)
        else:
            if self._rules.layer:
                self.implied[parent] = b""
                if self._has_default_acl:
                    _undo_inheritance(directory, base)
            elif os.fstat(directory).st_mode & stat.S_ISGID:
                _undo_inheritance(directory, base)
        return openat2(self._root_fd, path, _PATH_DIR, resolve=self._resolve)

    def _forget_dirs(self, keep: int = -1) -> None:
        """Close cached fds, except `keep`, which is still in use and stays in the cache."""
        remaining = {}
        for path, fd in self._dirs.items():
            if fd == keep:
                remaining[path] = fd
            else:
                os.close(fd)
        self._dirs = remaining

    def _set_directory_time(self, path: bytes, mtime_ns: int) -> None:
        parent, _, base = path.rpartition(b"/")
        try:
            directory = self._parent(parent, make=False)
            os.utime(base or b".", ns=(mtime_ns, mtime_ns), dir_fd=directory, follow_symlinks=False)
        except FileNotFoundError, NotADirectoryError:
            return  # a later entry replaced it


def _clean(name: bytes) -> bytes:
    """Return the name below the root, cleaned as by Go's filepath.Clean. Raises UnpackError if it leaves the root."""
    if b".." not in name and b"//" not in name and b"./" not in name and name[:1] not in (b"/", b"."):
        return name.rstrip(b"/")
    path = normpath(name).lstrip(b"/")
    if path == b".." or path.startswith(b"../"):
        raise UnpackError(f"invalid path {_text(name)!r}: it points outside the archive's root")
    return b"" if path == b"." else path


def _hidden(parent: bytes, base: bytes) -> bytes:
    """Return the name that a whiteout hides. Raises UnpackError for an invalid whiteout."""
    hidden = base[len(WHITEOUT_PREFIX) :]
    if not hidden or hidden in (b".", b".."):
        raise UnpackError(f"invalid whiteout {_text(parent + b'/' + base)!r}")
    return hidden


def _undo_inheritance(directory: int, name: bytes) -> None:
    """Give an implied directory the group and the mode that it gets elsewhere, as moby does."""
    fd = os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=directory)
    try:
        os.fchown(fd, -1, os.getegid())
        os.fchmod(fd, _IMPLIED_MODE)
    finally:
        os.close(fd)


def _set_opaque(directory: int, base: bytes) -> None:
    os.fchdir(directory)
    os.setxattr(base, OPAQUE_XATTR, b"y", follow_symlinks=False)


def _write_all(fd: int, data: memoryview) -> None:
    if not data:
        return
    written = os.write(fd, data)
    while written < len(data):
        written += os.write(fd, data[written:])


def _write_sparse(fd: int, entry: Entry, reader: TarReader) -> None:
    chunks = reader.chunks()
    pending = memoryview(b"")
    for offset, size in entry.sparse or ():
        os.lseek(fd, offset, os.SEEK_SET)
        while size:
            if not pending:
                pending = next(chunks)
            part = pending[:size]
            _write_all(fd, part)
            pending = pending[len(part) :]
            size = size - len(part)
    os.ftruncate(fd, entry.size)


def _text(name: bytes) -> str:
    return name.decode(errors="backslashreplace")
