"""Worker tasks for snapshots of volumes and folders: copy, restore, compare, archive, unpack."""

import io
import json
import math
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from typing import BinaryIO

from engine.drivers.linux import libc
from engine.drivers.linux.sandbox.protocol import SCRATCH, TaskError, report
from engine.drivers.linux.storage.tar.decompress import CompressionError, decompressed
from engine.drivers.linux.storage.tar.reader import BLOCK_DEVICE, CHARACTER, DIRECTORY, LINK, Entry, TarError, TarReader
from engine.drivers.linux.storage.tar.unpack import Rules, Unpacker, UnpackError
from engine.drivers.linux.storage.tar.writer import ExactWriter
from engine.drivers.linux.storage.tasks.fields import (
    ArchiveVolumesFields,
    CopyVolumesFields,
    DirectWriters,
    FolderFields,
    RevertFields,
    TreeFields,
    UnpackedTrees,
    UnpackVolumeFields,
)
from engine.drivers.linux.storage.tree.leases import Leases
from engine.drivers.linux.storage.tree.mirroring import SIZE_BYTES_MAX, Mirror, PreviousCopy, opened
from engine.drivers.linux.storage.tree.rehearsing import find_file_of_nobody, rehearse
from engine.drivers.linux.storage.tree.reverting import Reversion
from engine.drivers.linux.storage.tree.single_files import file_changes, rehearse_file, revert_file
from engine.drivers.linux.storage.tree.walking import open_below
from engine.lib.files import closing_fd, exists, is_directory, is_file

_PROGRESS_STEP_BYTES = 8 << 20
_NAMED_FILES_MAX = 100
_NAME_BYTES_MAX = 300


def copy_volumes(fields: CopyVolumesFields[str]) -> list[int]:
    """Copy trees, sync the copies, and return their sizes in bytes.

    For live trees it reports ready after the first pass. Each line of stdin, which is `DirectWriters` in JSON, repeats
    that. At the end of stdin it makes the final pass, and reports ready again.
    """
    copied_bytes = 0

    def on_copied(count: int) -> None:
        nonlocal copied_bytes
        if (copied_bytes + count) // _PROGRESS_STEP_BYTES > copied_bytes // _PROGRESS_STEP_BYTES:
            report(progress=copied_bytes + count)
        copied_bytes += count

    leases = Leases([source for source, *_ in fields["trees"]])
    with ExitStack() as files:
        mirrors = []
        lists = []
        needed_bytes = 0
        new_bytes = 0
        for source, target, folder, sharing in fields["trees"]:
            previous = None
            heading = _heading(fields, source)
            if folder is not None:
                _check_source(source, folder)
            if sharing and sharing["previous"] and (lines := _read_versions(files, sharing["previous"][1])):
                previous = PreviousCopy(sharing["previous"][0], lines, lines.readline() == heading)
            takes_room = not fields["has_reflinks"] or os.stat(source).st_dev != os.stat(target).st_dev
            # Even with reflinks, some files are copied in full: on btrfs, those with `chattr +C`.
            keeps_reserve = takes_room or fields["room_bytes"] > 0
            reserve_bytes = _free_bytes(target) - fields["room_bytes"] if keeps_reserve else None
            check = partial(_check_limits, folder, target, reserve_bytes)
            left_out = folder["left_out"] if folder else ()
            mirrors.append(Mirror(source, target, on_copied, previous, check, leases, left_out))
            lists.append(_begin_versions(files, sharing["versions"], heading) if sharing else None)
            total_bytes, unshared_bytes = mirrors[-1].measure()
            _check_limits(folder, target, None, total_bytes)
            new_bytes += unshared_bytes
            needed_bytes += unshared_bytes if takes_room else 0
        if needed_bytes > (room_bytes := fields["room_bytes"]):
            needed_mb, room_mb = math.ceil(needed_bytes / 1e6), math.floor(room_bytes / 1e6)
            amounts = f"the copy needs {needed_mb} MB, and there is room for {room_mb} MB"
            raise TaskError("disk full", f"no space left on device: {amounts} beyond the disk's reserve")
        report(found={"total_bytes": new_bytes})
        live = fields["live"]
        while live:
            for number, mirror in enumerate(mirrors):
                copied = files.enter_context(open(f"{SCRATCH}/{number}", "w+b"))
                mirror.first_pass(copied, live["listed_at_ns"], live["inodes"])
                os.unlink(f"{SCRATCH}/{number}")
            leases.let_holders_release()
            report(ready=True)
            live = _read_direct_writers()
        sizes = [mirror.final_pass(lines) for mirror, lines in zip(mirrors, lists, strict=True)]
    _make_mount_points(fields)
    report(ready=True)
    libc.syncfs(fields["trees"][0][1])
    return sizes


def _make_mount_points(fields: CopyVolumesFields[str]) -> None:
    for source, target, folder, _ in fields["trees"]:
        if folder is not None and folder["has_mount_points"]:
            for path in folder["left_out"]:
                _make_mount_point(source, target, path)


def _make_mount_point(source: str, target: str, path: str) -> None:
    """Give a copy an empty entry in place of a left-out directory or file, and keep the times of its parent."""
    parent_path, name = os.path.split(os.fsencode(path))
    if not (is_directory(source + path) or is_file(source + path)):
        return
    with (
        opened(target + "/.") as root,
        closing_fd(open_below(root, parent_path.rstrip(b"/") + b"/.", os.O_RDONLY | os.O_DIRECTORY)) as parent,
    ):
        before = os.fstat(parent)
        if is_directory(source + path):
            os.mkdir(name, 0o700, dir_fd=parent)
        else:
            os.mknod(name, stat.S_IFREG | 0o600, dir_fd=parent)
        os.utime(parent, ns=(before.st_atime_ns, before.st_mtime_ns))


def _check_source(source: str, folder: FolderFields[str]) -> None:
    if folder["file"] is None:
        _check_identity(source, folder["identity"])
    elif not is_file(folder["file"]):
        raise TaskError("invalid", f"{folder['path']} is no longer a regular file")


def _read_direct_writers() -> DirectWriters | None:
    """Wait for the next line of stdin, and return None at its end."""
    with open(0, "rb", closefd=False) as lines:  # The engine sends no further line before the next report.
        writers: DirectWriters | None = json.loads(lines.readline() or "null")
    return writers


def _check_limits(folder: FolderFields[str] | None, target: str, reserve_bytes: int | None, size_bytes: int) -> None:
    if folder is not None and folder["limit_bytes"] is not None and size_bytes > folder["limit_bytes"]:
        amounts = f"{size_bytes >> 20} MiB or more, and folder-snapshot-limit is {folder['limit_bytes'] >> 20} MiB"
        raise TaskError("invalid", f"folder {folder['path']} is too large for a snapshot: it has {amounts}")
    if reserve_bytes is not None and _free_bytes(target) < reserve_bytes:
        raise TaskError("disk full", "no space left on device: the copy no longer fits")


def _free_bytes(directory: str) -> int:
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize


def restore_folder(fields: RevertFields[str]) -> None:
    """Make a folder equal to its snapshot, and sync it."""
    if fields["is_file"]:
        revert_file(fields["snapshot"], fields["present"])
        return
    if fields["identity"]:  # A volume has none.
        _check_identity(fields["present"], fields["identity"])
    with ExitStack() as files:
        reversion = _reversion(files, fields)
        reversion.make_room()
        reversion.final_pass()
    libc.syncfs(fields["present"])


def rehearse_restore(fields: RevertFields[str]) -> None:
    """Fail if the file system would refuse what `restore_folder` does."""
    if fields["is_file"]:
        rehearse_file(fields["snapshot"], fields["present"])
        return
    if fields["identity"]:  # A volume has none.
        _check_identity(fields["present"], fields["identity"])
    rehearse(fields["snapshot"], fields["present"], fields["left_out"])


def find_unknown_owner(fields: TreeFields[str]) -> str:
    """Return the path of an entry of `nobody` in a snapshot, or ""."""
    path = find_file_of_nobody(fields["tree"]) or b""
    return path[:_NAME_BYTES_MAX].decode(errors="backslashreplace")


def list_changes(fields: RevertFields[str]) -> None:
    """Write a line of JSON to stdout for each entry that has changed since a snapshot."""
    with ExitStack() as files, open(1, "w", closefd=False) as output:
        if fields["is_file"]:
            changes = file_changes(fields["snapshot"], fields["present"])
        else:
            changes = _reversion(files, fields).changes()
        for kind, path in changes:
            print(json.dumps({"Kind": kind, "Path": path.decode(errors="backslashreplace")}), file=output)


def _check_identity(path: str, expected: str) -> None:
    if libc.identity_of(path) != expected.partition(" on ")[0]:  # Only the engine sees the host's mounts.
        raise TaskError("invalid", "the folder was replaced by another one, or its file system is not mounted")


def _read_versions(files: ExitStack, path: str) -> BinaryIO | None:
    """Open a snapshot's `Versions`. Only those that may share files have them."""
    return files.enter_context(open(path, "rb")) if exists(path) else None


def _begin_versions(files: ExitStack, path: str, heading: bytes) -> BinaryIO:
    lines = files.enter_context(open(path, "wb"))  # noqa: SIM115 - the stack closes it
    lines.write(heading)
    return lines


def _heading(fields: CopyVolumesFields[str] | RevertFields[str], tree: str) -> bytes:
    """Return the first line of a snapshot's `Versions`. It sorts before all others.

    It changes when the tree's file system is mounted again, because the times of files may have been lost before that.
    """
    device = os.stat(tree).st_dev
    superblock_id = fields["superblock_ids"].get(f"{os.major(device)}:{os.minor(device)}", 0)
    return f"# {fields['boot_id']} {superblock_id}\n".encode()


def _reversion(files: ExitStack, fields: RevertFields[str]) -> Reversion:
    lines = _read_versions(files, fields["versions"])
    is_trusted = lines is not None and lines.readline() == _heading(fields, fields["present"])
    return Reversion(fields["snapshot"], fields["present"], lines if is_trusted else None, fields["left_out"])


def archive_volumes(fields: ArchiveVolumesFields[str]) -> None:
    """Write the entries of a tar to stdout, without its end. Each tree begins with an entry for its own directory."""
    for name, directory in fields["trees"].items():
        writer = ExactWriter(1)  # A new one for each, so that no hard link leads from one tree to another.
        with opened(directory) as root:
            writer.whole_tree(root, name.encode())
        writer.flush()


def unpack_volumes(fields: UnpackVolumeFields[str]) -> UnpackedTrees:
    """Unpack the tar on stdin, and sync the trees. The result is that of `SnapshotFiles.unpack`."""
    trees = fields["trees"]
    sizes = dict[str, int]()
    demoted = list[str]()
    disk = next(filter(None, trees.values()))
    try:
        source = decompressed(io.FileIO(0, closefd=False))
        reader = TarReader(partial(_read_if_it_fits, source, disk, fields["reserve_bytes"]), is_exact=True)
        for name, entries in groupby(reader, lambda entry: "." if "." in trees else _tree_of(entry.name)):
            if name not in trees or name in sizes:
                raise TaskError("invalid", f"the archive has an unexpected entry {name}")
            sizes[name] = 0
            if directory := trees[name]:
                with opened(directory) as root:
                    unpacker = Unpacker(root, Rules(layer=False, exact=True))
                    allowed = _unprivileged(entries, demoted) if name in fields["folders"] else entries  # noqa: B031
                    unpacker.apply(reader, _relative(allowed, name))
                sizes[name] = min(unpacker.size, SIZE_BYTES_MAX)
        reader.drain()
    except (TarError, UnpackError, CompressionError) as error:
        raise TaskError("invalid", str(error)) from error
    if len(sizes) < len(trees):
        raise TaskError("invalid", "the archive was cut off" if sizes else "the archive is empty")
    libc.syncfs(disk)
    return UnpackedTrees(sizes, demoted)


def _unprivileged(entries: Iterable[Entry], demoted: list[str]) -> Iterator[Entry]:
    """Refuse devices, and take from files what would give a user of the host more rights. List the first of those."""
    for entry in entries:
        name = entry.name[:_NAME_BYTES_MAX].decode(errors="replace")
        is_whiteout = (entry.kind, entry.major, entry.minor) == (CHARACTER, 0, 0)  # Anyone can make one.
        if entry.kind in (BLOCK_DEVICE, CHARACTER) and not is_whiteout:
            raise TaskError("invalid", f"{name} is a device, which an import does not create in a folder")
        bits = 0 if entry.kind == DIRECTORY else entry.mode & (stat.S_ISUID | stat.S_ISGID)
        entry.mode ^= bits
        if ((entry.xattrs or {}).pop(b"security.capability", None) or bits) and len(demoted) < _NAMED_FILES_MAX:
            demoted.append(name)
        yield entry


def _tree_of(name: bytes) -> str:
    return b"/".join(name.split(b"/")[:2]).decode(errors="replace")


def _relative(entries: Iterable[Entry], tree: str) -> Iterator[Entry]:
    """Remove the name of their tree from entries. A project's index is told from a user's file by having no time."""
    for number, entry in enumerate(entries):
        if (tree, number, entry.name, entry.mtime_ns) == (".", 0, b"project.json", 0):
            raise TaskError("invalid", "this is the archive of a project: import it with --project")
        if tree != ".":
            entry.name = b"".join(entry.name.split(b"/", 2)[2:])
            entry.link = b"".join(entry.link.split(b"/", 2)[2:]) if entry.kind == LINK else entry.link
        yield entry


def _read_if_it_fits(source: Callable[[], bytes], directory: str, reserve_bytes: int) -> bytes:
    """Read a chunk of an archive, whose size is not known in advance, and fail before the disk is full."""
    chunk = source()
    if _free_bytes(directory) - len(chunk) < reserve_bytes:
        raise TaskError("disk full", "no space left on device: the archive does not fit")
    return chunk
