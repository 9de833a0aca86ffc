"""Worker tasks for a container's read-write layer: its changes (`docker diff`), and its archive (commit).

`changes` follows moby: a directory is modified if something in it was added, changed or deleted, or if its own
attributes differ from the lower one's. An opaque directory that hides a lower one is modified, and the hidden entries
are deleted.
"""

import hashlib
import os
import stat
import threading

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tar.unpack import OPAQUE_MARKER, WHITEOUT_PREFIX
from engine.drivers.linux.storage.tar.writer import TreeWriter, header
from engine.drivers.linux.storage.tasks.fields import DiffArchive, DiffArchiveFields, DiffArchivesFields, DiffFields
from engine.drivers.linux.storage.tree.comparison import ADDED, DELETED, MODIFIED, compared
from engine.drivers.linux.storage.tree.overlay_view import (
    is_opaque,
    is_redirected,
    is_whiteout,
    lower_entry,
    names_below,
)
from engine.drivers.linux.storage.tree.spilling import sorted_names
from engine.drivers.linux.storage.tree.vanishing import skip_if_vanished


def changes(fields: DiffFields[str]) -> list[str]:
    """Return the changes sorted by path, each as the digit of its kind followed by the path."""
    entries: list[tuple[bytes, int]] = []
    os.chdir(fields["upper"])  # Paths in the tree may already have the maximum length.
    if fields.get("is_full_tree"):
        entries += compared(".", fields["lowers"])
    else:
        _walk(b".", [os.fsencode(lower) for lower in fields["lowers"]], b"", entries)
    return [f"{kind}{os.fsdecode(path)}" for path, kind in sorted(entries)]


def diff_archive(fields: DiffArchiveFields[str]) -> DiffArchive:
    """Write the changes as a layer. The file is synced, because it becomes a blob by a rename."""
    os.chdir(fields["upper"])
    with open(fields["destination"], "rb+") as file:
        hasher = _BackgroundHasher(file.fileno())
        writer = TreeWriter(file.fileno(), latest_s=fields.get("latest_s"))
        if fields.get("is_full_tree"):
            archive_compared(writer, ".", fields["lowers"])
        else:
            _archive(writer, b".", b"")
            if writer.xattrs_of(b"."):  # the root has no entry
                writer.is_exact = False
        writer.finish()
        hasher.is_written.set()
        os.fchmod(file.fileno(), 0o644)
        os.fsync(file.fileno())
        digest = hasher.digest()
        return {
            "digest": f"sha256:{digest}",
            "size": os.fstat(file.fileno()).st_size,
            "content": writer.content_bytes,
            "exact": writer.is_exact,
        }


def diff_archives(fields: DiffArchivesFields[str]) -> list[DiffArchive]:
    """Run `diff_archive` for each of the field `layers`."""
    return [diff_archive(layer) for layer in fields["layers"]]


def archive_compared(writer: TreeWriter, upper: str, lowers: list[str]) -> None:
    """Write the differences of a complete tree from its layers as a layer. Files that vanish meanwhile are omitted."""
    root = os.fsencode(upper)
    for path, kind in compared(upper, lowers, with_contents=True):
        if kind == DELETED:
            directory, _, name = path[1:].rpartition(b"/")
            whiteout = directory + b"/" + WHITEOUT_PREFIX + name if directory else WHITEOUT_PREFIX + name
            writer.raw(header(whiteout, mode=0o600))
            continue
        with skip_if_vanished():
            writer.entry(root + path, path[1:], os.lstat(root + path))


class _BackgroundHasher:
    """Hashes a file in a thread while it is written, and starts its writeback."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._hash = hashlib.sha256()
        self._size = 0
        self.is_written = threading.Event()
        self._thread = threading.Thread(target=self._follow, daemon=True)
        self._thread.start()

    def digest(self) -> str:
        """Call after `is_written` was set."""
        self._thread.join()
        self._read()  # raises what has ended the thread early
        return self._hash.hexdigest()

    def _follow(self) -> None:
        while not self.is_written.wait(0.02):
            self._read()

    def _read(self) -> None:
        while data := os.pread(self._fd, 4 << 20, self._size):
            os.posix_fadvise(self._fd, self._size, len(data), os.POSIX_FADV_DONTNEED)  # writes dirty pages back
            self._hash.update(data)
            self._size += len(data)


def _walk(upper: bytes, lowers: list[bytes], path: bytes, entries: list[tuple[bytes, int]]) -> None:
    """Append the changes below one directory of the upper layer."""
    for name in sorted(os.listdir(upper)):
        with skip_if_vanished():
            _compare(upper + b"/" + name, lowers, path + b"/" + name, entries)


def _compare(upper_path: bytes, lowers: list[bytes], path: bytes, entries: list[tuple[bytes, int]]) -> None:
    """Append the change of one entry, and those below it."""
    status = os.lstat(upper_path)
    lower, merged = lower_entry(lowers, path.rpartition(b"/")[2])
    if is_whiteout(status):
        if lower is not None:
            entries.append((path, DELETED))
        return
    before = len(entries)
    if stat.S_ISDIR(status.st_mode):
        _refuse_redirect(upper_path)
        opaque = is_opaque(upper_path)
        if opaque and merged:
            upper_names = set(os.listdir(upper_path))
            entries += [(path + b"/" + hidden, DELETED) for hidden in names_below(merged) if hidden not in upper_names]
        with skip_if_vanished():
            _walk(upper_path, [] if opaque else merged, path, entries)
    if lower is None:
        entries.append((path, ADDED))
    elif len(entries) > before or not merged or not _same_directory(status, lower):
        entries.append((path, MODIFIED))


def _same_directory(upper: os.stat_result, lower: os.stat_result) -> bool:
    return (
        stat.S_ISDIR(upper.st_mode)
        and (upper.st_mode, upper.st_uid, upper.st_gid) == (lower.st_mode, lower.st_uid, lower.st_gid)
        and upper.st_mtime_ns == lower.st_mtime_ns
    )


def _archive(writer: TreeWriter, directory: bytes, name: bytes) -> None:
    """Archive everything below a directory, sorted, with whiteouts as `.wh.` files.

    Files that vanish meanwhile are omitted, because the container may be running.
    """
    for child in sorted_names(directory):
        with skip_if_vanished():
            _archive_child(writer, directory + b"/" + child, name, child)
            if not child.startswith(WHITEOUT_PREFIX):
                continue
        writer.is_exact = False  # it was left out, or its name will be read as a whiteout


def _archive_child(writer: TreeWriter, path: bytes, name: bytes, child: bytes) -> None:
    status = os.lstat(path)
    if is_whiteout(status):
        mtime_s = writer.time_of(status)
        writer.raw(header(name + WHITEOUT_PREFIX + child, mode=0o600, mtime_s=mtime_s))
        return
    archive_name = name + child
    writer.entry(path, archive_name, status)
    if stat.S_ISDIR(status.st_mode):
        _refuse_redirect(path)
        if is_opaque(path):
            mode = stat.S_IMODE(status.st_mode) & 0o777
            mtime_s = writer.time_of(status)
            writer.raw(header(archive_name + b"/" + OPAQUE_MARKER, mode=mode, mtime_s=mtime_s))
        _archive(writer, path, archive_name + b"/")


def _refuse_redirect(directory: bytes) -> None:
    if is_redirected(directory):
        raise TaskError(
            "system", f"{os.fsdecode(directory)} was renamed by an overlay with redirect_dir: not supported"
        )
