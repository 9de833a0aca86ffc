"""Worker tasks for a container's read-write layer: its changes (`docker diff`), and its archive (commit).

`changes` follows moby: a directory is modified if something in it was added, changed or deleted, or if its own
attributes differ from the lower one's. An opaque directory that hides a lower one is modified, and the hidden entries
are deleted.
"""

from __future__ import annotations

import hashlib
import os
import stat
import threading
from typing import TYPE_CHECKING, Any

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tar.unpack import OPAQUE_MARKER, WHITEOUT_PREFIX
from engine.drivers.linux.storage.tar.writer import TreeWriter, header, left_out
from engine.drivers.linux.storage.tree.comparison import ADDED, DELETED, MODIFIED, archive_compared, compared
from engine.drivers.linux.storage.tree.overlay_view import (
    is_opaque,
    is_redirected,
    is_whiteout,
    lower_entry,
    names_below,
)
from engine.drivers.linux.storage.tree.spilling import sorted_names

if TYPE_CHECKING:
    from engine.drivers.linux.storage.tasks.fields import DiffFields


def changes(fields: DiffFields) -> list[str]:
    """Return the changes sorted by path, each as the digit of its kind followed by the path. fields: upper, lowers
    (topmost first), whole: whether upper is a complete tree instead of an overlay's layer."""
    found: list[tuple[bytes, int]] = []
    os.chdir(fields["upper"])  # Paths in the tree may already have the maximum length.
    if fields.get("whole"):
        found += compared({**fields, "upper": "."})
    else:
        _walk(b".", [os.fsencode(lower) for lower in fields["lowers"]], b"", found)
    return [f"{kind}{os.fsdecode(path)}" for path, kind in sorted(found)]


def diff_archive(fields: DiffFields) -> dict[str, Any]:
    """Write the changes as a layer and return {digest, size, content: the bytes of its files, exact: whether unpacking
    gives the same tree}. fields: as in `changes`, and destination, an empty file.
    The file is synced, because it becomes a blob by a rename."""
    os.chdir(fields["upper"])
    with open(fields["destination"], "rb+") as file:
        follower = _Follower(file.fileno())
        writer = TreeWriter(file.fileno(), latest_s=fields.get("latest_s"))
        if fields.get("whole"):
            archive_compared(writer, {**fields, "upper": "."})
        else:
            _archive(writer, b".", b"")
            if writer.xattrs_of(b"."):  # the root has no entry
                writer.is_exact = False
        writer.finish()
        follower.is_written.set()
        os.fchmod(file.fileno(), 0o644)
        os.fsync(file.fileno())
        digest = follower.digest()
        return {
            "digest": f"sha256:{digest}",
            "size": os.fstat(file.fileno()).st_size,
            "content": writer.content_bytes,
            "exact": writer.is_exact,
        }


def diff_archives(fields: dict[str, list[DiffFields]]) -> list[dict[str, Any]]:
    """Run `diff_archive` for each of the field `layers`."""
    return [diff_archive(layer) for layer in fields["layers"]]


class _Follower:
    """Hashes a file in a thread while it is written, and starts its way to the disk."""

    def __init__(self, fd: int) -> None:
        self._fd, self._hash, self._size = fd, hashlib.sha256(), 0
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


def _walk(upper: bytes, lowers: list[bytes], path: bytes, found: list[tuple[bytes, int]]) -> None:
    """Append the changes below one directory of the upper layer."""
    for name in sorted(os.listdir(upper)):
        with left_out():
            _compare(upper + b"/" + name, lowers, path + b"/" + name, found)


def _compare(here: bytes, lowers: list[bytes], place: bytes, found: list[tuple[bytes, int]]) -> None:
    """Append the change of one entry, and those below it."""
    attributes = os.lstat(here)
    below, merged = lower_entry(lowers, place.rpartition(b"/")[2])
    if is_whiteout(attributes):
        if below is not None:
            found.append((place, DELETED))
        return
    before = len(found)
    if stat.S_ISDIR(attributes.st_mode):
        _refuse_redirect(here)
        opaque = is_opaque(here)
        if opaque and merged:
            kept = set(os.listdir(here))
            found += [(place + b"/" + hidden, DELETED) for hidden in names_below(merged) if hidden not in kept]
        with left_out():
            _walk(here, [] if opaque else merged, place, found)
    if below is None:
        found.append((place, ADDED))
    elif len(found) > before or not merged or not _same_directory(attributes, below):
        found.append((place, MODIFIED))


def _same_directory(upper: os.stat_result, lower: os.stat_result) -> bool:
    return (
        stat.S_ISDIR(upper.st_mode)
        and (upper.st_mode, upper.st_uid, upper.st_gid) == (lower.st_mode, lower.st_uid, lower.st_gid)
        and upper.st_mtime_ns == lower.st_mtime_ns
    )


def _archive(writer: TreeWriter, directory: bytes, name: bytes) -> None:
    """Archive everything below a directory, sorted. Whiteouts are written as .wh. files, as in layers. Files that
    vanish meanwhile are omitted, because the container may be running."""
    for child in sorted_names(directory):
        with left_out():
            _archive_child(writer, directory + b"/" + child, name, child)
            if not child.startswith(WHITEOUT_PREFIX):
                continue
        writer.is_exact = False  # it was left out, or its name will be read as a whiteout


def _archive_child(writer: TreeWriter, here: bytes, name: bytes, child: bytes) -> None:
    found = os.lstat(here)
    if is_whiteout(found):
        mtime_s = writer.time_of(found)
        writer.raw(header(name + WHITEOUT_PREFIX + child, mode=0o600, mtime_s=mtime_s))
        return
    place = name + child
    writer.entry(here, place, found)
    if stat.S_ISDIR(found.st_mode):
        _refuse_redirect(here)
        if is_opaque(here):
            mode, mtime_s = stat.S_IMODE(found.st_mode) & 0o777, writer.time_of(found)
            writer.raw(header(place + b"/" + OPAQUE_MARKER, mode=mode, mtime_s=mtime_s))
        _archive(writer, here, place + b"/")


def _refuse_redirect(directory: bytes) -> None:
    if is_redirected(directory):
        raise TaskError(
            "system", f"{os.fsdecode(directory)} was renamed by an overlay with redirect_dir: not supported"
        )
