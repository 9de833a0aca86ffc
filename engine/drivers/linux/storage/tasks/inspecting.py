"""Worker tasks that describe the trees of builds: attributes and digests of files, and the difference of two trees."""

import base64
import fnmatch  # noqa: TID251 - a worker has only the standard library; names have at most 255 bytes
import hashlib
import json
import os
import shutil
import stat
import tempfile
from collections.abc import Iterator
from itertools import islice

from engine.drivers.linux.sandbox.protocol import SCRATCH, TaskError
from engine.drivers.linux.storage.tar.decompress import CompressionError, decompressed, decompressed_up_to_other_data
from engine.drivers.linux.storage.tar.reader import REGULAR, TarError, TarReader
from engine.drivers.linux.storage.tar.unpack import Rules, Unpacker
from engine.drivers.linux.storage.tar.writer import TreeWriter
from engine.drivers.linux.storage.tasks.diffing import archive_compared
from engine.drivers.linux.storage.tasks.fields import (
    AttestFields,
    CommonFileFields,
    DirectoryFields,
    FindOpaqueFields,
    ListEntriesFields,
    ResolveFields,
    SubtractFields,
)
from engine.drivers.linux.storage.tasks.synchronizing import described
from engine.drivers.linux.storage.tree import packets
from engine.drivers.linux.storage.tree.overlay_view import is_opaque
from engine.drivers.linux.storage.tree.rooted import LayerRoot, Root, split, visible_entries, walk
from engine.drivers.linux.storage.tree.spilling import Table
from engine.lib.files import closing_fd

ENTRIES_MAX = 100_000


def list_entries(fields: ListEntriesFields[str]) -> list[str]:
    """Return BuildKit's `Stat` messages in base64, sorted."""
    root = LayerRoot(fields["tree"])
    resolved = root.resolve(os.fsencode(fields["path"]))
    if root.stat(resolved) is None:
        raise TaskError("not found", f"lstat {fields['path']}: no such file or directory")
    fd = root.directory(resolved if fields["inside"] else split(resolved)[0])
    names = [split(resolved)[1] or b"."]
    if fields["inside"]:
        pattern = fields["pattern"] or "*"
        matching = (name for name, _ in visible_entries(fd) if fnmatch.fnmatch(os.fsdecode(name), pattern))
        names = list(islice(matching, ENTRIES_MAX + 1))
    if len(names) > ENTRIES_MAX:
        raise TaskError("invalid", f"{fields['path']} has more than {ENTRIES_MAX} entries")
    entries = [described(fd, name, os.lstat(name, dir_fd=fd), Table()) for name in names]
    os.close(fd)
    for entry in entries:  # the message has UTF-8
        entry.path, entry.link = (text.decode(errors="replace").encode() for text in (entry.path, entry.link))
    return [base64.b64encode(packets.encoded(entry)).decode() for entry in entries]


def resolve_path(fields: ResolveFields[str]) -> str:
    """Return a path of a tree without links."""
    return os.fsdecode(LayerRoot(fields["tree"]).resolve(os.fsencode(fields["path"])))


def attest_tree(fields: AttestFields[str]) -> None:
    """Write each statement to a file, with the regular files of a tree as its subjects."""
    with tempfile.TemporaryFile(dir=fields["directory"]) as subjects:
        root = LayerRoot(fields["tree"])
        separator = b""
        for path in _regular_files(root):
            with open(root.open(path, os.O_RDONLY), "rb", buffering=0) as file:
                digest = hashlib.file_digest(file, "sha256").hexdigest()
            subject = {"name": path.decode(errors="replace"), "digest": {"sha256": digest}}
            subjects.write(separator + json.dumps(subject, separators=(",", ":"), ensure_ascii=False).encode())
            separator = b","
        for number, (before, after) in enumerate(fields["statements"]):
            subjects.seek(0)
            with open(f"{fields['directory']}/{number}", "xb") as statement:
                statement.write(base64.b64decode(before))
                shutil.copyfileobj(subjects, statement)
                statement.write(base64.b64decode(after))


def common_file(fields: CommonFileFields[str]) -> str:
    """Return the first path that is a regular file in both trees, or ""."""
    first, second = map(Root, fields["trees"])
    seen = Table()
    for path in _regular_files(first):
        seen[path] = b""
    common = (path for path in _regular_files(second) if seen.get(path) is not None)
    return min(common, default=b"").decode(errors="replace")


def _regular_files(root: Root) -> Iterator[bytes]:
    fd = root.directory(b"")
    yield from (path for path, status in walk(fd, b"") if stat.S_ISREG(status.st_mode))
    os.close(fd)


def find_opaque(fields: FindOpaqueFields[str]) -> list[bool]:
    """Return for each layer whether it has a directory that hides those below it."""
    return [_has_opaque_directory(Root(layer)) for layer in fields["layers"]]


def _has_opaque_directory(root: Root) -> bool:
    with closing_fd(root.directory(b"")) as fd:
        directories = (path for path, status in walk(fd, b"") if stat.S_ISDIR(status.st_mode))
        return any(is_opaque(b"/proc/self/fd/%d/%s" % (fd, path)) for path in directories)


def newest_in_archive(fields: DirectoryFields[str]) -> int:
    """Return the newest mtime (ns) of a regular file in the directory's only file, or 0 if that is no archive."""
    directory = fields["directory"]
    with open(f"{directory}/{os.listdir(directory)[0]}", "rb", buffering=0) as file:
        try:
            reader = TarReader(decompressed_up_to_other_data(file))
            return max((entry.mtime_ns for entry in reader if entry.kind == REGULAR), default=0)
        except TarError, CompressionError:
            return 0


def subtract_tree(fields: SubtractFields[str]) -> None:
    """Write the layer that turns one tree into another."""
    with tempfile.TemporaryFile(buffering=0, dir=SCRATCH) as tar:
        writer = TreeWriter(tar.fileno())
        archive_compared(writer, fields["upper"], fields["lower"])
        writer.finish()
        tar.seek(0)
        target = Root(fields["directory"])
        Unpacker(target.fd, Rules(layer=True)).apply(TarReader(decompressed(tar)))
        target.close()
