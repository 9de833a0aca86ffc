"""Writes tar archives of trees, for `docker cp`, export, commit and save.

Uses ustar headers, and PAX records only if a value does not fit, so that the same tree gives the same bytes. As in
moby's archives, there are no user or group names, times are cut to seconds, sockets are omitted, and hard links follow
their first name. The xattrs security.capability and user.* are kept. Standard library only, because workers import it.
"""

import errno
import os
import stat
import zlib
from collections.abc import Collection, Mapping
from typing import override

from engine.drivers.linux.storage.tar.reader import EXACT_MAP_BYTES_MAX, EXTENDED_BYTES_MAX, SOCKET_RECORD
from engine.drivers.linux.storage.tree.copying import next_data
from engine.drivers.linux.storage.tree.spilling import Table, file_of, inode_of
from engine.drivers.linux.storage.tree.vanishing import skip_if_vanished
from engine.drivers.linux.storage.tree.walking import Walk
from engine.drivers.linux.storage.tree.xattrs import is_data, is_private

BLOCK = 512
RECORD_END = bytes(2 * BLOCK)
_FLUSH_BYTES = 256 << 10
_SMALL_FILE_BYTES = 128 << 10
_OCTAL_ID_MAX = 0o7777777
_OCTAL_SIZE_MAX = 0o77777777777
_SEGMENTS_MAX = EXACT_MAP_BYTES_MAX // 41
"""A segment takes up to 40 bytes of a sparse file's map. Later holes are written as zeros."""
_NOT_ASCII = bytes(range(128, 256))
_XATTR = b"SCHILY.xattr."
_DEFAULT_ACL = b"system.posix_acl_default"
_KINDS = {
    stat.S_IFREG: b"0",
    stat.S_IFLNK: b"2",
    stat.S_IFCHR: b"3",
    stat.S_IFBLK: b"4",
    stat.S_IFDIR: b"5",
    stat.S_IFIFO: b"6",
}


def header(
    name: bytes,
    *,
    kind: bytes = b"0",
    mode: int = 0o644,
    uid: int = 0,
    gid: int = 0,
    size: int = 0,
    mtime_s: int = 0,
    link: bytes = b"",
    device: tuple[int, int] = (0, 0),
    xattrs: Mapping[bytes, bytes] | None = None,
    more_records: Mapping[bytes, bytes] | None = None,
) -> bytes:
    """Return the header block of one entry, preceded by a PAX header if necessary."""
    fits = uid | gid <= _OCTAL_ID_MAX and 0 <= size | mtime_s <= _OCTAL_SIZE_MAX
    if fits and len(name) <= 100 and name.isascii() and not (link or xattrs or more_records):
        return _block(name, kind, mode, uid, gid, size, mtime_s, link, device)
    records: dict[bytes, bytes] = {}
    if len(name) > 100 or not name.isascii():
        records[b"path"] = name
    if len(link) > 100 or not link.isascii():
        records[b"linkpath"] = link
    limits = ((b"uid", uid, _OCTAL_ID_MAX), (b"gid", gid, _OCTAL_ID_MAX), (b"size", size, _OCTAL_SIZE_MAX))
    for key, number, limit in limits:
        if number > limit:
            records[key] = b"%d" % number
    if not 0 <= mtime_s <= _OCTAL_SIZE_MAX:
        records[b"mtime"] = b"%d" % mtime_s
    for key, value in (xattrs or {}).items():
        records[_XATTR + key] = value
    records.update(more_records or {})
    block = _block(
        name, kind, mode, uid if uid <= _OCTAL_ID_MAX else 0, gid if gid <= _OCTAL_ID_MAX else 0,
        size if size <= _OCTAL_SIZE_MAX else 0, mtime_s if 0 <= mtime_s <= _OCTAL_SIZE_MAX else 0, link, device,
    )  # fmt: skip
    return _pax(name, records) + block if records else block


def padding(size: int) -> bytes:
    return bytes(-size % BLOCK)


class TreeWriter:
    """Writes entries in the order of the calls. `finish` ends the archive.

    Args:
        fd: A pipe or a file.
        hidden: Directories whose contents are omitted.
        emptied: Files whose contents are omitted.
        latest_s: A Unix time that replaces later ones.
    """

    _kinds: Mapping[int, bytes] = _KINDS

    def __init__(
        self,
        fd: int,
        *,
        hidden: Collection[bytes] = (),
        emptied: Collection[os.stat_result] = (),
        latest_s: int | None = None,
    ) -> None:
        self._latest_s = latest_s
        self._fd = fd
        self._hidden = frozenset(hidden)
        self._emptied = frozenset(map(inode_of, emptied))
        self._buffer = bytearray()
        self._links = Table()
        self.content_bytes = 0
        self.is_exact = True
        """Whether the archive has all entries and attributes of the files."""

    def tree(self, source: bytes, name: bytes, *, skip_root: bool = False) -> None:
        """Add `source` as `name`, and everything below it, sorted by name. Files that vanish meanwhile are omitted."""
        status = os.lstat(source)
        if not skip_root:
            self.entry(source, name, status)
        if not stat.S_ISDIR(status.st_mode) or source in self._hidden:
            return
        for child in sorted(os.listdir(source)):
            path = source.rstrip(b"/") + b"/" + child
            child_name = name.rstrip(b"/") + b"/" + child if name.strip(b"/") or name == b"/" else child
            with skip_if_vanished():
                self.tree(path, child_name)

    def entry(self, source: bytes, name: bytes, status: os.stat_result) -> None:
        """Add one entry without its contents below."""
        kind = self._kinds.get(stat.S_IFMT(status.st_mode))
        if kind is None:
            self.is_exact = False
            return  # tar has no format for sockets
        if kind == b"5":
            name = name.rstrip(b"/") + b"/"
        first = self._links.get(file_of(status)) if status.st_nlink > 1 and kind != b"5" else None
        size = status.st_size if kind == b"0" and first is None else 0
        if self._emptied and inode_of(status) in self._emptied:
            size = 0
        fd = os.open(source, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC) if size else -1
        try:
            self._header(
                header(
                    name,
                    kind=b"1" if first is not None else kind,
                    mode=self._mode_of(status),
                    uid=status.st_uid,
                    gid=status.st_gid,
                    size=size,
                    mtime_s=self.time_of(status),
                    link=first if first is not None else os.readlink(source) if kind == b"2" else b"",
                    device=(os.major(status.st_rdev), os.minor(status.st_rdev)) if kind in b"34" else (0, 0),
                    xattrs=self.xattrs_of(fd if size else source) if first is None else None,
                    more_records=self._more_records(status),
                )
            )
            if first is None and status.st_nlink > 1 and kind != b"5":
                self._links[file_of(status)] = name
            if size:
                self._content(fd, size)
        finally:
            if fd >= 0:
                os.close(fd)

    def xattrs_of(self, source: bytes | int) -> dict[bytes, bytes]:
        """Return the xattrs of a file that archives keep."""
        try:
            names = os.listxattr(source, follow_symlinks=isinstance(source, int))
        except OSError:
            return {}  # a file system without xattrs
        xattrs = {}
        for name in sorted(map(os.fsencode, names)):
            if is_private(name):
                continue
            if name == b"security.capability" or name.startswith(b"user."):
                xattrs[name] = os.getxattr(source, name, follow_symlinks=isinstance(source, int))
            else:
                self.is_exact = False
        return xattrs

    def time_of(self, status: os.stat_result) -> int:
        """Return the time of a file's entry, in seconds."""
        mtime_s = status.st_mtime_ns // 1_000_000_000
        return mtime_s if self._latest_s is None else min(mtime_s, self._latest_s)

    def raw(self, block: bytes) -> None:
        """Add bytes that are a complete entry."""
        self._put(block)

    def finish(self) -> None:
        self._put(RECORD_END)
        self.flush()

    def flush(self) -> None:
        data, self._buffer = memoryview(self._buffer), bytearray()
        while data:
            data = data[os.write(self._fd, data) :]

    def _mode_of(self, status: os.stat_result) -> int:
        return stat.S_IMODE(status.st_mode)

    def _more_records(self, status: os.stat_result) -> dict[bytes, bytes]:
        return {}

    def _header(self, block: bytes) -> None:
        self._put(block)

    def _put(self, data: bytes) -> None:
        self._buffer += data
        if len(self._buffer) >= _FLUSH_BYTES:
            self.flush()

    def _content(self, fd: int, size: int) -> None:
        """Write exactly `size` bytes: a file that has become shorter is filled with zeros, a longer one is cut."""
        remaining = size
        self.content_bytes += size
        if size <= _SMALL_FILE_BYTES:
            data = os.read(fd, size)
            self._buffer += data
            remaining -= len(data)
        else:
            self.flush()
            while remaining:
                sent = os.sendfile(self._fd, fd, None, min(remaining, 1 << 24))  # copied inside the kernel
                if not sent:
                    break
                remaining -= sent
        while remaining:
            part = os.read(fd, min(remaining, 1 << 20)) or bytes(min(remaining, 1 << 20))
            self._put(part)
            remaining -= len(part)
        self._put(padding(size))


class UnprivilegedWriter(TreeWriter):
    """Leaves out what gives a program privileges: setuid and setgid bits, and file capabilities.

    The root of a container with its own ids is root in the archive. If the host's root unpacks that, as `docker cp`
    does, such a program would make every user of the host root.
    """

    @override
    def _mode_of(self, status: os.stat_result) -> int:
        privileges = 0 if stat.S_ISDIR(status.st_mode) else stat.S_ISUID | stat.S_ISGID
        return stat.S_IMODE(status.st_mode) & ~privileges

    @override
    def xattrs_of(self, source: bytes | int) -> dict[bytes, bytes]:
        return {name: value for name, value in super().xattrs_of(source).items() if name != b"security.capability"}


class ExactWriter(TreeWriter):
    """Omits nothing of a tree that nothing changes: it keeps nanoseconds, sockets, all xattrs and paths of any length.

    Holes are written in GNU's sparse format 1.0.
    """

    _kinds = _KINDS | {stat.S_IFSOCK: b"0"}
    _is_leaving = False

    def whole_tree(self, root: int, name: bytes) -> None:
        """Add an open directory as `name`, and everything below it. Raises OSError with the path that it cannot add."""
        self.entry(b"/proc/self/fd/%d/." % root, name, os.fstat(root))
        with Walk(root) as walk:
            for child in walk:
                source = b"/proc/self/fd/%d/%s" % (walk.directories[0], child or b".")
                # A default ACL comes in a second entry after the contents, which would otherwise inherit it.
                self._is_leaving = not child
                if child or os.fsdecode(_DEFAULT_ACL) in os.listxattr(source):
                    self.entry(source, name + walk.path, status := os.lstat(source))
                    if child and stat.S_ISDIR(status.st_mode):
                        walk.enter()

    @override
    def _header(self, block: bytes) -> None:
        if len(block) > EXTENDED_BYTES_MAX:  # Readers would refuse the whole archive.
            raise OSError(errno.E2BIG, "its path and its extended attributes take more than 1 MiB in a tar archive")
        self._put(block)

    @override
    def entry(self, source: bytes, name: bytes, status: os.stat_result) -> None:
        is_sparse = stat.S_ISREG(status.st_mode) and status.st_blocks * 512 < status.st_size
        if not is_sparse or self._links.get(file_of(status)) is not None:
            super().entry(source, name, status)
            return
        self._links[file_of(status)] = name
        with open(source, "rb", buffering=0) as file:
            segments = _segments(file.fileno(), status.st_size)
            numbers = b"%d\n" % len(segments) + b"".join(b"%d\n%d\n" % segment for segment in segments)
            numbers += padding(len(numbers))
            sparse = {b"major": b"1", b"minor": b"0", b"name": name, b"realsize": b"%d" % status.st_size}
            block = header(
                os.path.join(os.path.dirname(name), b"GNUSparseFile.0", os.path.basename(name)),
                mode=stat.S_IMODE(status.st_mode),
                uid=status.st_uid,
                gid=status.st_gid,
                size=len(numbers) + sum(size for _, size in segments),
                mtime_s=self.time_of(status),
                xattrs=self.xattrs_of(source),
                more_records=self._more_records(status) | {b"GNU.sparse." + key: sparse[key] for key in sparse},
            )
            self._header(block)
            self._put(numbers)
            for offset, size in segments:  # Only the last one can need padding: holes are whole blocks.
                file.seek(offset)
                self._content(file.fileno(), size)

    @override
    def xattrs_of(self, source: bytes | int) -> dict[bytes, bytes]:
        follow = isinstance(source, int)
        names = filter(is_data, map(os.fsencode, os.listxattr(source, follow_symlinks=follow)))
        kept = (name for name in names if name != _DEFAULT_ACL or self._is_leaving)
        # As in GNU tar, because a record's key ends at the first equals sign.
        return {
            name.replace(b"%", b"%25").replace(b"=", b"%3D"): os.getxattr(source, name, follow_symlinks=follow)
            for name in kept
        }

    @override
    def _more_records(self, status: os.stat_result) -> dict[bytes, bytes]:
        seconds, nanoseconds = divmod(abs(status.st_mtime_ns), 1_000_000_000)
        records = dict([SOCKET_RECORD] if stat.S_ISSOCK(status.st_mode) else [])
        if nanoseconds:
            records[b"mtime"] = b"%s%d.%09d" % (b"-" if status.st_mtime_ns < 0 else b"", seconds, nanoseconds)
        return records


def _segments(fd: int, size: int) -> list[tuple[int, int]]:
    """Return the (offset, size) of a file's data. If it ends with a hole, the last segment is empty."""
    segments: list[tuple[int, int]] = []
    end = 0
    while end < size:
        if (start := next_data(fd, end, size)) == size:
            return [*segments, (size, 0)]
        end = os.lseek(fd, start, os.SEEK_HOLE) if len(segments) < _SEGMENTS_MAX else size
        segments.append((start, end - start))
    return segments


def _block(
    name: bytes,
    kind: bytes,
    mode: int,
    uid: int,
    gid: int,
    size: int,
    mtime_s: int,
    link: bytes,
    device: tuple[int, int],
) -> bytes:
    head = b"%s%07o\0%07o\0%07o\0%011o\0%011o\0" % (name[:100].ljust(100, b"\0"), mode, uid, gid, size, mtime_s)
    numbers = b"%07o\0%07o\0" % device if kind in (b"3", b"4") else bytes(16)
    tail = b"%s%sustar\x0000%s%s%s" % (kind, link[:100].ljust(100, b"\0"), bytes(64), numbers, bytes(167))
    # The lower half of an Adler-32 is the sum of the bytes, up to 65,520. Each of the two has at most 30,000.
    checksum = (zlib.adler32(head, 0) & 0xFFFF) + (zlib.adler32(tail, 0) & 0xFFFF) + 8 * 32
    return head + b"%06o\0 " % checksum + tail


def _pax(name: bytes, records: Mapping[bytes, bytes]) -> bytes:
    # The xattrs keep their order. ext4 has two places for them, and in another order they may not fit.
    keys = sorted(records, key=lambda key: _XATTR if key.startswith(_XATTR) else key)
    data = b"".join(_record(key, records[key]) for key in keys)
    directory, _, base = name.rstrip(b"/").rpartition(b"/")
    header_name = (directory + b"/" if directory else b"") + b"PaxHeaders.0/" + base
    ascii_name = header_name.translate(None, _NOT_ASCII)[:100]
    return _block(ascii_name, b"x", 0, 0, 0, len(data), 0, b"", (0, 0)) + data + padding(len(data))


def _record(key: bytes, value: bytes) -> bytes:
    """Return `<length> <key>=<value>\\n`; the length includes its own digits."""
    rest = b" %s=%s\n" % (key, value)
    length = len(rest) + 1
    while length != len(rest) + len(b"%d" % length):
        length = len(rest) + len(b"%d" % length)
    return b"%d%s" % (length, rest)
