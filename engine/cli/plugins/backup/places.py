"""Examines the destinations of a restore, and lets restic write them. Functions raise CommandError and OSError.

restic restores below a target that contains only the places, as mounts in a namespace. So it changes no parent folder
and no link of the host.
"""

import errno
import filecmp
import os
import stat
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress

from engine.cli.plugins.backup.index import Owner
from engine.cli.plugins.backup.namespace import NO_LINKS, MountNamespace, mount_namespace
from engine.cli.plugins.backup.paths import exclusions, innermost, is_within, moved
from engine.cli.plugins.backup.restic import FileError, Restic
from engine.cli.plugins.client import CommandError
from engine.drivers.linux.storage.tree.copying import Copy, copy_attributes, copy_extents
from engine.lib.files import closing_fd, has_entry, is_directory, is_file, is_link, names_in
from engine.lib.removal import temporary_folder

_CROSS_DEVICE = ": invalid cross-device link"
_TOO_LONG = ": file name too long"
_REPLACEMENT = "\N{REPLACEMENT CHARACTER}"
_SKELETON = "/etc/skel"
_NEW_FOLDER_MODE = 0o755


def identity_of(path: str) -> str:
    """Return what tells a folder or file from another at the same path, also after a boot; "" if there is none."""
    return f"{os.statvfs(path).f_fsid}:{os.lstat(path).st_ino}" if is_directory(path) or is_file(path) else ""


def is_free(path: str, others: Collection[str]) -> bool:
    """Return whether a path has nothing, an empty file, or a folder with no files except at the paths `others`.

    Empty directories do not count, because a new disk has `lost+found`, and may be mounted inside the folder.
    """
    if is_file(path):
        return not os.stat(path).st_size
    return not has_entry(path) or _has_no_files(path, {*others, *_default_files(path)})


def _default_files(folder: str) -> Iterator[str]:
    """Yield the files in a folder that are still as `useradd` has copied them into a new home."""
    for name in names_in(_SKELETON):
        path, original = f"{folder}/{name}", f"{_SKELETON}/{name}"
        if is_file(path) and not is_link(path) and is_file(original) and filecmp.cmp(path, original, shallow=False):
            yield path


def _has_no_files(folder: str, others: Collection[str]) -> bool:
    pending = [folder]
    while pending:
        if is_link(path := pending.pop()) or not is_directory(path):
            return False
        pending += (inner for name in names_in(path) if (inner := f"{path}/{name}") not in others)
    return True


def create_empty(path: str, parents: Mapping[str, Owner], *, is_file: bool) -> None:
    """Create a folder or a file unless it exists. Missing parents get the owners and modes in `parents`."""
    with _opened_folder(os.path.dirname(path), parents) as parent, suppress(FileExistsError):
        if is_file:
            os.mknod(os.path.basename(path), stat.S_IFREG | 0o600, dir_fd=parent)
        else:
            os.mkdir(os.path.basename(path), 0o700, dir_fd=parent)


def create_link(path: str, target: str, parents: Mapping[str, Owner]) -> None:
    """Create a symbolic link at a real path, unless something has its name."""
    if not has_entry(path):
        with _opened_folder(os.path.dirname(path), parents) as parent:
            os.symlink(target, os.path.basename(path), dir_fd=parent)


def write(
    restic: Restic, snapshot_id: str, destinations: Mapping[str, str], skipped: Collection[str], scratch_folder: str
) -> set[str]:
    """Restore paths of a snapshot, in one run of restic.

    Args:
        restic: The repository.
        snapshot_id: The snapshot.
        destinations: The existing folder or file of the host for each path that is restored.
        skipped: The snapshot's other paths.
        scratch_folder: Where to create restic's target. Single files pass through it.
    Returns:
        The destinations that lack files, because their paths are too long for restic below its target.
    """
    folders = {path: destination for path, destination in destinations.items() if is_directory(destination)}
    unlinked: dict[str, str] = {}
    incomplete: set[str] = set()

    def note_error(error: FileError) -> None:
        """restic cannot link a file to one in another place, because that is another mount."""
        if error.message.endswith(_TOO_LONG) and (place := innermost(error.path, destinations)):
            incomplete.add(destinations[place])
            return
        text = error.message.removeprefix(f"link {target}")
        first = text.removesuffix(f" {target}{error.path}{_CROSS_DEVICE}")
        if first == text or text == error.message:
            raise CommandError(f"restic cannot restore {error.path}: {error.message.replace(target, '')}")
        unlinked[error.path] = first

    with temporary_folder(scratch_folder, "restore-") as scratch_link, mount_namespace() as namespace:
        scratch = os.path.realpath(scratch_link)
        target = f"{scratch}/target"
        # restic sets the attributes of the folders on its way, so it must not pass through one that is kept.
        passed = [path for path in skipped if any(is_within(inner, path) for inner in destinations)]
        sources = {**folders, **{path: _new_folder(f"{scratch}/{number}") for number, path in enumerate(passed)}}
        for path in sorted(sources):
            _show(namespace, sources[path], target + path)
        restic.restore(namespace, snapshot_id, target, exclusions(skipped, destinations), note_error)
        # restic's errors garble names that are not UTF-8. Without the other places, it writes those files as copies.
        garbled = {second for second, first in unlinked.items() if _REPLACEMENT in first + second}
        for path in sorted({innermost(second, destinations) for second in garbled}):
            others = {*skipped, *destinations} - {path}
            restic.restore(namespace, snapshot_id, target, exclusions(others, [path]), note_error)

        def written_at(path: str) -> str:
            outer = innermost(path, sources)
            return moved(path, outer, sources[outer]) if outer else target + path

        for second, first in unlinked.items():
            if second not in garbled:
                with _without_links(written_at(first)) as existing, _without_links(written_at(second)) as new:
                    _link_or_copy(existing, new)
        for path in destinations.keys() - folders.keys():
            _move_file(written_at(path), destinations[path])
    return incomplete


def _move_file(restored_path: str, destination_path: str) -> None:
    if restored_path != destination_path:
        with _without_links(restored_path) as restored, _without_links(destination_path) as destination:
            _overwrite(restored, destination)
            os.unlink(restored)


def _new_folder(path: str) -> str:
    os.mkdir(path, 0o700)
    return path


def _show(namespace: MountNamespace, folder: str, path: str) -> None:
    """Let a folder of the host appear at a path of restic's target, unless the mount above that has it there."""
    namespace.run(lambda: os.makedirs(path, 0o700, exist_ok=True))
    if not os.path.samestat(namespace.run(lambda: os.stat(path)), os.stat(folder)):
        namespace.attach(namespace.clone(folder, NO_LINKS), path)


def _link_or_copy(first: str, second: str) -> None:
    folder = os.stat(os.path.dirname(second))
    with suppress(FileNotFoundError):
        os.unlink(second)  # A second run of restic has made a copy.
    try:
        os.link(first, second, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.EXDEV:
            raise
        os.mknod(second, stat.S_IFREG | 0o600)
        _overwrite(first, second)
    os.utime(os.path.dirname(second), ns=(folder.st_atime_ns, folder.st_mtime_ns))


def _overwrite(source: str, destination: str) -> None:
    """Give an existing file the content and the attributes of another. It keeps its inode."""
    with (
        closing_fd(_open_regular(source, os.O_RDONLY)) as reader,
        closing_fd(_open_regular(destination, os.O_WRONLY | os.O_TRUNC)) as writer,
    ):
        copy_extents(reader, writer)
        copy_attributes(f"/proc/self/fd/{reader}", f"/proc/self/fd/{writer}", os.fstat(reader), Copy(), follow=True)


def _open_regular(path: str, flags: int) -> int:
    """Open a regular file. A container can put a pipe in its place, which would block, or a device of the host."""
    with closing_fd(os.open(path, os.O_PATH | os.O_NOFOLLOW)) as fd:
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            name = os.path.basename(path)
            raise CommandError(
                f"{name} cannot be restored, because it is not a regular file on this host or in the backup."
            )
        return os.open(f"/proc/self/fd/{fd}", flags)


@contextmanager
def _without_links(path: str) -> Iterator[str]:
    """Yield a name for a real path that stays in its folder, even if a container replaces that by a link."""
    with _opened_folder(os.path.dirname(path), {}) as folder:
        yield f"/proc/self/fd/{folder}/{os.path.basename(path)}"


@contextmanager
def _opened_folder(path: str, parents: Mapping[str, Owner]) -> Iterator[int]:
    """Open a folder by a path without links, and create what is missing of that."""
    fd = os.open("/", os.O_PATH | os.O_DIRECTORY)
    current = ""
    try:
        for name in filter(None, path.split("/")):
            current += f"/{name}"
            with suppress(FileExistsError):
                os.mkdir(name, 0o700, dir_fd=fd)
                with closing_fd(os.open(name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)) as created:
                    uid, gid, mode = parents.get(current, (-1, -1, _NEW_FOLDER_MODE))
                    os.fchown(created, uid, gid)
                    os.fchmod(created, mode)
            parent, fd = fd, os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
            os.close(parent)
        yield fd
    except NotADirectoryError as error:
        raise CommandError(
            f"{path} cannot be restored, because {current} is a link or a file instead of a folder."
        ) from error
    finally:
        os.close(fd)
