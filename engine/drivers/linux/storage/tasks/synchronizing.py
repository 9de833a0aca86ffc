"""Worker tasks for BuildKit's file protocol with a client: receive a build context, send a result.

The engine passes on the bytes of gRPC messages; stdin is a socket for both directions. Files that are the same as in
the last transfer (type, permissions, owner, size, time) are linked instead of transferred again. A time that is
a whole second proves nothing: it comes from an archive, a tool that fixes times, or a coarse file system. Such files
are requested again, and compared by their digests.

Source: tonistiigi/fsutil receive.go, send.go.
"""

import contextlib
import hashlib
import os
import stat
from collections.abc import Iterator
from typing import Any, BinaryIO

from engine.drivers.linux.sandbox.protocol import TaskError, report
from engine.drivers.linux.storage.tasks.fields import ReceiveFilesFields, Transfer, TreeFields
from engine.drivers.linux.storage.tree import packets
from engine.drivers.linux.storage.tree.file_contents import read_small_files
from engine.drivers.linux.storage.tree.listings import skip_if_same
from engine.drivers.linux.storage.tree.packets import Entry, Packet, PacketError
from engine.drivers.linux.storage.tree.rooted import ParentDirectory, Root, count_entries, walk
from engine.drivers.linux.storage.tree.spilling import Table, inode_of
from engine.drivers.linux.storage.tree.xattrs import DIGEST_XATTR, is_private
from engine.lib.files import closing_fd

ENTRIES_MAX = 10_000_000
REQUESTS_MAX = 2048
"""Files that are requested and not complete. Their requests fit into the smallest window of HTTP/2. With more, both
sides could wait for each other to read."""
OPEN_FILES_MAX = 64
"""Clients send four files at once."""
ENTRY_BYTES_MAX = 128 << 10
_DATA_BYTES = 32 << 10
_REPORT_BYTES = 1 << 20
_NAMES_MAX = 20
_SECOND_NS = 1_000_000_000
_NO_NAMES = frozenset((b"", b".", b".."))
_KEPT_XATTRS = (b"user.", b"security.capability")


def receive_files(fields: ReceiveFilesFields[str]) -> Transfer:
    """Receive a build context."""
    is_same, chunks = skip_if_same(fields["previous_listing"], _chunks()) if fields["previous"] else (False, _chunks())
    try:
        if is_same:
            _write(packets.framed(packets.END))
            if any(packet.kind == packets.END for packet in packets.packets(chunks)):
                return {"size": 0, "unchanged": True, "changed": 0, "names": []}
        else:
            with open(fields["listing"], "wb") as listing:
                outcome = _Receiver(fields, listing).run(chunks)
            if not outcome["unchanged"]:
                outcome["contents"] = read_small_files(Root(fields["directory"]), fields["preload"])
            return outcome
    except PacketError as error:
        raise TaskError("invalid", f"error from sender: {error}") from error
    raise TaskError("unavailable", "the client has disconnected")


def _chunks() -> Iterator[bytes]:
    return iter(lambda: os.read(0, 1 << 18), b"")


class _File:
    """A regular file that is being received."""

    __slots__ = ("digest", "entry", "fd")

    def __init__(self, entry: Entry, fd: int) -> None:
        self.entry = entry
        self.fd = fd
        self.digest = hashlib.sha256()


class _Receiver:
    """One transfer.

    The client lists its entries, which are numbered in that order. Directories and symlinks are created at once.
    Regular files are requested, and their data arrives while the list goes on. When the list has ended and no request
    is open, `_finish` adds hard links and the times of directories. Entries that wait for one of these phases are in
    tables, by their numbers.
    """

    def __init__(self, fields: ReceiveFilesFields[str], listing: BinaryIO) -> None:
        self._listing = listing
        self._replies: list[bytes] = []
        self._links = Table()
        """Further names of files, whose contents may not have arrived yet."""
        self._tree = Root(fields["directory"])
        self._previous = Root(fields["previous"]) if fields["previous"] else None
        self._previous_is_current = fields["previous_is_current"]
        self._entries = 0
        self._unchanged = Table()
        """Entries that are unchanged and not created yet, because all of them may be unchanged."""
        self._unproven = Table()
        """Regular files that look as in the previous transfer, and count as changed only if their data differs."""
        self._has_coarse_times = False
        self._creates_tree = self._differs = self._previous is None
        self._new = self._missing = self._changed = 0
        self._names: list[str] = []
        self._pending = Table()
        """Regular files whose data has not begun."""
        self._next = 0
        """The first entry for which no request was considered."""
        self._requested: set[int] = set()
        self._open: dict[int, _File] = {}
        self._directories = Table()
        self._is_listed = self._is_complete = False
        self._size = self._total = self._unreported = 0
        self._parent = ParentDirectory(self._tree)
        self._previous_parent = ParentDirectory(self._previous) if self._previous else None

    def run(self, chunks: Iterator[bytes]) -> Transfer:
        """Receive everything. After an error the worker ends, which closes the files."""
        if not any(map(self._handle, packets.packets(self._with_replies(chunks)))):
            raise TaskError("unavailable", "the client has disconnected")
        if not self._is_complete:
            raise PacketError("the transfer ended early")
        if self._has_coarse_times:
            self._listing.truncate(0)  # The next transfer must not end just because its list is the same.
        for directory in (self._parent, self._previous_parent, self._tree, self._previous):
            if directory is not None:
                directory.close()
        return {
            "size": self._size,
            "total": self._total,
            "unchanged": not self._differs,
            "changed": self._changed,
            "names": self._names,
        }

    def _with_replies(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        """Send replies before waiting for a chunk. They are gathered while the client has enough to do."""
        for chunk in chunks:
            yield chunk
            if len(self._requested) - len(self._replies) < REQUESTS_MAX // 2:
                _write(b"".join(self._replies))
                self._replies.clear()

    def _handle(self, packet: Packet) -> bool:
        """Handle a packet, and return whether it was the last one."""
        if packet.kind == packets.STAT:
            if self._is_listed:
                raise PacketError("an entry follows the end of the list")
            self._listing.write(packet.message)
            if packet.entry is None:
                self._is_listed = True
                self._compare_count()
            else:
                self._entry(packet.entry)
        elif packet.kind == packets.DATA:
            self._data(packet)
            if packet.data:  # The file goes on, so nothing else has changed.
                return False
        elif packet.kind == packets.ERROR:
            raise TaskError("invalid", f"error from sender: {packet.data.decode(errors='replace')}")
        elif packet.kind == packets.END:
            return True
        self._request_more()
        if self._is_listed and not self._requested and not self._is_complete:
            self._is_complete = True
            self._finish()
            self._replies.append(packets.framed(packets.END))
        return False

    def _request_more(self) -> None:
        while self._next < self._entries and len(self._requested) < REQUESTS_MAX:
            if self._pending.get(_key(self._next)) is not None:
                self._requested.add(self._next)
                self._replies.append(packets.framed(packets.REQUEST, self._next))
            self._next += 1

    # -- attributes ----------------------------------------------------------------------------------------------------

    def _entry(self, entry: Entry) -> None:
        number = self._entries
        self._entries += 1
        if self._entries > ENTRIES_MAX:
            raise TaskError("invalid", "too many files in the build context")
        entry.path = _checked(entry.path)
        if entry.xattrs:
            entry.xattrs = {name: value for name, value in entry.xattrs.items() if _is_kept(name)}
        if stat.S_ISLNK(entry.mode):
            self._total += len(entry.link)
        has_coarse_time = stat.S_ISREG(entry.mode) and entry.size > 0 and entry.mtime_ns % _SECOND_NS == 0
        self._has_coarse_times |= has_coarse_time
        previous = self._alike_in_previous(entry)
        if previous is None:
            self._differs = True
            # Hard links and files with extended attributes are received each time, and may be the same.
            is_compared = not entry.xattrs and not (stat.S_ISREG(entry.mode) and entry.link)
            if self._previous is not None and is_compared and not stat.S_ISDIR(entry.mode):
                self._note_change(entry.path)
        elif stat.S_ISREG(entry.mode) and previous.st_mtime_ns != entry.mtime_ns:
            self._differs = True
            self._unproven[_key(number)] = b""  # A new checkout gives all files a new time, and changes only a few.
        elif has_coarse_time and not self._previous_is_current:
            self._unproven[_key(number)] = b""
        else:
            self._keep(entry, number)
            return
        self._create_unchanged()
        self._make(entry, number)

    def _keep(self, entry: Entry, number: int) -> None:
        """Take an entry from the previous transfer."""
        self._total += entry.size if stat.S_ISREG(entry.mode) else 0
        if self._creates_tree:
            self._link(entry, number)
        else:
            self._unchanged[_key(number)] = _saved(entry)

    def _note_change(self, path: bytes) -> None:
        """Count a changed file, and keep its name if it is among the first."""
        self._changed += 1
        if len(self._names) < _NAMES_MAX:
            self._names.append(path.decode(errors="replace"))

    def _create_unchanged(self) -> None:
        """At the first entry that differs or may differ, create all entries that were unchanged so far."""
        if self._creates_tree:
            return
        self._creates_tree = True
        same, self._unchanged = self._unchanged, Table()
        for key, saved in same.items():
            self._link(Entry.restored(saved), int.from_bytes(key))

    def _compare_count(self) -> None:
        """Count the entries of the previous transfer that are missing now."""
        if self._previous is None:
            return
        with closing_fd(self._previous.directory(b"")) as fd:
            self._missing = count_entries(fd) - (self._entries - self._new)
        if self._missing:
            self._differs = True
            self._create_unchanged()

    def _alike_in_previous(self, entry: Entry) -> os.stat_result | None:
        """Return the status of an entry in the previous transfer, if it has the same attributes except for its time."""
        if self._previous_parent is None:
            return None
        try:
            parent, name = self._previous_parent.of(entry.path)
            status = os.stat(name, dir_fd=parent, follow_symlinks=False)
        except OSError:
            self._new += 1
            return None
        if entry.xattrs or (status.st_mode, status.st_uid, status.st_gid) != (entry.mode, entry.uid, entry.gid):
            return None
        if stat.S_ISREG(entry.mode):
            is_alike = not entry.link and status.st_size == entry.size
        elif stat.S_ISLNK(entry.mode):
            is_alike = os.readlink(name, dir_fd=parent) == entry.link
        else:
            is_alike = stat.S_ISDIR(entry.mode)
        return status if is_alike else None

    def _link(self, entry: Entry, number: int) -> None:
        """Create an unchanged entry."""
        if not stat.S_ISREG(entry.mode):
            self._make(entry, number)
            return
        assert self._previous_parent is not None, "it was compared with it"
        source, name = self._previous_parent.of(entry.path)
        target, _ = self._parent.of(entry.path)
        os.link(name, name, src_dir_fd=source, dst_dir_fd=target, follow_symlinks=False)

    def _make(self, entry: Entry, number: int) -> None:
        kind = stat.S_IFMT(entry.mode)
        if kind == stat.S_IFREG:
            (self._links if entry.link else self._pending)[_key(number)] = _saved(entry)
            return
        parent, name = self._parent.of(entry.path)
        path = f"/proc/self/fd/{parent}/{os.fsdecode(name)}"
        if kind == stat.S_IFDIR:
            os.mkdir(name, 0o700, dir_fd=parent)
            self._directories[_key(number)] = _saved(entry)
        elif kind == stat.S_IFLNK:
            os.symlink(entry.link, name, dir_fd=parent)
        elif kind == stat.S_IFSOCK:
            return
        else:
            os.mknod(name, entry.mode, os.makedev(*entry.device), dir_fd=parent)
        _set_attributes(path, entry)

    # -- contents ------------------------------------------------------------------------------------------------------

    def _data(self, packet: Packet) -> None:
        """Write a file's data. An empty packet ends the file."""
        file = self._open.get(packet.number) or self._create(packet.number)
        if packet.data:
            file.digest.update(packet.data)
            view = memoryview(packet.data)
            while view:
                view = view[os.write(file.fd, view) :]
            self._add_progress(len(packet.data))
            return
        del self._open[packet.number]
        self._requested.remove(packet.number)
        with contextlib.suppress(OSError):  # without xattrs, the digest is computed again later
            os.setxattr(file.fd, DIGEST_XATTR, file.digest.digest())
        _set_attributes(file.fd, file.entry)
        os.close(file.fd)
        if self._unproven.pop(_key(packet.number)) is not None and not self._has_same_data(file):
            self._differs = True
            self._note_change(file.entry.path)

    def _has_same_data(self, file: _File) -> bool:
        """Compare a received file with that of the previous transfer."""
        assert self._previous_parent is not None, "it was compared with it"
        parent, name = self._previous_parent.of(file.entry.path)
        with open(os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=parent), "rb") as previous:
            try:
                digest = os.getxattr(previous.fileno(), DIGEST_XATTR)
            except OSError:
                digest = hashlib.file_digest(previous, "sha256").digest()
        return digest == file.digest.digest()

    def _create(self, number: int) -> _File:
        saved = self._pending.pop(_key(number))
        if saved is None or number not in self._requested:
            raise PacketError(f"invalid file request {number}")
        if len(self._open) >= OPEN_FILES_MAX:
            raise PacketError(f"more than {OPEN_FILES_MAX} files are sent at once")
        entry = Entry.restored(saved)
        parent, name = self._parent.of(entry.path)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        self._open[number] = _File(entry, os.open(name, flags, entry.mode & 0o777, dir_fd=parent))
        return self._open[number]

    def _add_progress(self, size: int) -> None:
        self._size += size
        self._total += size
        self._unreported += size
        if self._unreported >= _REPORT_BYTES:
            report(progress=self._unreported)
            self._unreported = 0

    def _finish(self) -> None:
        """Set the times of directories after everything in them was created."""
        if not self._differs:
            return
        for entry in _entries_of(self._links):
            self._tree.link(_checked(entry.link), *self._parent.of(entry.path))
        if self._missing:
            self._note_deleted()
        for entry in _entries_of(self._directories):
            fd = self._tree.directory(entry.path)
            os.utime(fd, ns=(entry.mtime_ns, entry.mtime_ns))
            os.close(fd)

    def _note_deleted(self) -> None:
        """Note the files of the previous transfer that no longer exist."""
        assert self._previous is not None, "it was compared with it"
        with closing_fd(self._previous.directory(b"")) as fd:
            for path, status in walk(fd, b""):
                if not stat.S_ISDIR(status.st_mode) and not self._tree.has(path):
                    self._note_change(path)


def _is_kept(xattr: bytes) -> bool:
    return xattr.startswith(_KEPT_XATTRS) and not is_private(xattr)


def _key(number: int) -> bytes:
    return number.to_bytes(8)


def _saved(entry: Entry) -> bytes:
    saved = entry.saved()
    if len(saved) > ENTRY_BYTES_MAX:
        raise PacketError(f"the attributes of {os.fsdecode(entry.path[:200])!r} are too large")
    return saved


def _entries_of(table: Table) -> Iterator[Entry]:
    return (Entry.restored(saved) for _, saved in table.items())


def _checked(path: bytes) -> bytes:
    """Return a path below the directory. Checked, because a client can send any path."""
    parts = path.strip(b"/").split(b"/")
    if not path or not _NO_NAMES.isdisjoint(parts) or b"\0" in path:
        raise PacketError(f"invalid path {os.fsdecode(path)!r}")
    return b"/".join(parts)


def _set_attributes(path: str | int, entry: Entry) -> None:
    """Set an entry's owner, permissions, xattrs and times.

    A descriptor must be that of a regular file that belongs to root and already has the entry's permissions.
    """
    options: dict[str, Any] = {} if isinstance(path, int) else {"follow_symlinks": False}
    if options or entry.uid or entry.gid:
        os.chown(path, entry.uid, entry.gid, **options)
    if not stat.S_ISLNK(entry.mode) and (options or entry.mode & 0o7000):
        os.chmod(path, stat.S_IMODE(entry.mode))
    for name, value in entry.xattrs.items():
        with contextlib.suppress(OSError):
            os.setxattr(path, name, value, **options)
    os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns), **options)


# -- sending -----------------------------------------------------------------------------------------------------------


def send_files(fields: TreeFields[str]) -> None:
    """Send the list of all files to a client, then the files that it requests."""
    root = Root(fields["tree"])
    fd = root.directory(b"")
    paths = Table()
    names = Table()
    for number, (path, status) in enumerate(walk(fd, b"")):
        paths[_key(number)] = path
        _write(packets.framed(packets.STAT, entry=packets.encoded(described(fd, path, status, names))))
    _write(packets.framed(packets.STAT))
    os.close(fd)
    for packet in packets.packets(_chunks()):
        if packet.kind == packets.REQUEST:
            if (requested := paths.get(_key(packet.number))) is None:
                raise TaskError("invalid", f"invalid file id {packet.number}")
            _send(root, requested, packet.number)
        elif packet.kind == packets.END:
            _write(packets.framed(packets.END))
            return
        elif packet.kind == packets.ERROR:
            raise TaskError("system", f"error from receiver: {packet.data.decode(errors='replace')}")
    raise TaskError("unavailable", "the client has disconnected")


def described(root: int, path: bytes, status: os.stat_result, names: Table) -> Entry:
    """Return a file's entry. `names` remembers by inode the first name of each file that has several."""
    entry = Entry()
    entry.path = path
    entry.mode = status.st_mode
    entry.uid, entry.gid = status.st_uid, status.st_gid
    entry.mtime_ns = status.st_mtime_ns
    if stat.S_ISREG(status.st_mode):
        entry.size = status.st_size
        if status.st_nlink > 1:
            entry.link = names.get(inode_of(status)) or b""
            names[inode_of(status)] = entry.link or path
    elif stat.S_ISLNK(status.st_mode):
        entry.link = os.readlink(path, dir_fd=root)
    elif stat.S_ISCHR(status.st_mode) or stat.S_ISBLK(status.st_mode):
        entry.device = os.major(status.st_rdev), os.minor(status.st_rdev)
    return entry


def _send(root: Root, path: bytes, number: int) -> None:
    with closing_fd(root.open(path, os.O_RDONLY | os.O_NOFOLLOW)) as fd:
        while data := os.read(fd, _DATA_BYTES):
            _write(packets.framed(packets.DATA, number, data))
    _write(packets.framed(packets.DATA, number))


def _write(message: bytes) -> None:
    view = memoryview(message)
    while view:
        view = view[os.write(0, view) :]
