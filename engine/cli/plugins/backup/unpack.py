"""Writes the files of an untrusted backup to the host, by the rules of an import.

No link is followed, no device is created, and no file gets a setuid bit, a setgid bit or capabilities. Media may be
larger than the data root, so they cannot pass through the engine's import. Functions raise CommandError, OSError and
tarfile.TarError.
"""

from __future__ import annotations

import hashlib
import os
import stat
import tarfile
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import IO

from engine.cli.plugins.backup.index import Tree, is_within
from engine.cli.plugins.backup.single_files import CHUNK_BYTES
from engine.cli.plugins.client import CommandError
from engine.cli.plugins.output import print_warnings
from engine.lib.files import has_entry

_SET_ID = stat.S_ISUID | stat.S_ISGID
_XATTR = "SCHILY.xattr."
_PARTIAL = ".docker-backup-partial"


@contextmanager
def opened_folder(path: str) -> Iterator[int]:
    """Open a folder by an absolute path without links, and create what is missing of that."""
    fd = os.open("/", os.O_PATH | os.O_DIRECTORY)
    try:
        for name in filter(None, path.split("/")):
            with suppress(FileExistsError):
                os.mkdir(name, 0o755, dir_fd=fd)
            parent, fd = fd, os.open(name, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
            os.close(parent)
        yield fd
    except NotADirectoryError as error:
        raise CommandError(f"{path} cannot be written: {error.filename} is a link or a file.") from error
    finally:
        os.close(fd)


def unpack_tree(archive: IO[bytes], tree: Tree, destination: str, others: Collection[str]) -> None:
    """Fill a folder from restic's archive of it. Nothing at or below one of the paths `others` is touched."""
    root = tarfile.TarInfo()
    root.type, root.uid, root.gid, root.mode = tarfile.DIRTYPE, tree.uid, tree.gid, tree.mode
    folders = [(destination, root)]
    inner = [other for other in others if other != destination and is_within(other, destination)]
    _restrict(destination)
    for entry, content in _entries(archive):
        source = f"/{entry.name.strip('/')}"
        if not is_within(source, tree.path) or {".", ".."} & set(source.split("/")):
            raise CommandError(f"The backup of {tree.source} has a file outside it: {entry.name}")
        path = destination + source.removeprefix(tree.path)
        if path == destination or any(is_within(path, other) for other in inner):
            continue
        if entry.isdir():
            with opened_folder(path):
                folders.append((path, entry))
        else:
            with opened_folder(os.path.dirname(path)) as parent:
                _write(parent, os.path.basename(path), entry, content, path)
    for path, entry in reversed(folders):
        with _opened_for_attributes(path) as fd:
            _set_attributes(fd, entry, path)


def unpack_files(archive: IO[bytes], destinations: Mapping[str, str], digests: Mapping[str, str]) -> None:
    """Write the single files that do not exist, each in one step. Both mappings are by the files' former paths."""
    missing = set(destinations)
    for entry, content in _entries(archive):
        if (source := f"/{entry.name}") not in missing or content is None:
            continue
        missing.remove(source)
        if has_entry(path := destinations[source]):
            continue
        with opened_folder(os.path.dirname(path)) as parent:
            if _write(parent, _PARTIAL, entry, content, path, is_durable=True) != digests[source]:
                os.unlink(_PARTIAL, dir_fd=parent)
                raise CommandError(f"The copy of {source} in the backup is damaged.")
            os.rename(_PARTIAL, os.path.basename(path), src_dir_fd=parent, dst_dir_fd=parent)
    if missing:
        raise CommandError(f"The backup lacks {min(missing)}.")


def _entries(archive: IO[bytes]) -> Iterator[tuple[tarfile.TarInfo, IO[bytes] | None]]:
    with tarfile.open(fileobj=archive, mode="r|", bufsize=1 << 16) as tar:
        while (entry := tar.next()) is not None:
            yield entry, tar.extractfile(entry) if entry.isreg() else None


def _restrict(folder: str) -> None:
    """Keep other users out of a folder until all that is in it has its modes."""
    with _opened_for_attributes(folder) as fd:
        os.fchmod(fd, 0o700)


@contextmanager
def _opened_for_attributes(folder: str) -> Iterator[int]:
    with opened_folder(folder) as place:
        fd = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=place)
    try:
        yield fd
    finally:
        os.close(fd)


def _write(
    parent: int, name: str, entry: tarfile.TarInfo, content: IO[bytes] | None, path: str, *, is_durable: bool = False
) -> str:
    """Write a file or a link in the place of what an earlier attempt has left. Return the SHA-256 if `is_durable`."""
    if content is None and not entry.issym():
        raise CommandError(f"{path} is a device or another special file, which a restore does not create.")
    with suppress(FileNotFoundError):
        os.unlink(name, dir_fd=parent)
    if content is None:
        os.symlink(entry.linkname, name, dir_fd=parent)
        os.chown(name, entry.uid, entry.gid, dir_fd=parent, follow_symlinks=False)
        os.utime(name, (entry.mtime, entry.mtime), dir_fd=parent, follow_symlinks=False)
        return ""
    digest = hashlib.sha256()
    with open(os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent), "wb") as file:
        while chunk := content.read(CHUNK_BYTES):
            file.write(chunk)
            if is_durable:
                digest.update(chunk)
        file.flush()
        _set_attributes(file.fileno(), entry, path)
        if is_durable:
            os.fsync(file.fileno())
    return digest.hexdigest()


def _set_attributes(fd: int, entry: tarfile.TarInfo, path: str) -> None:
    dropped = 0 if entry.isdir() else entry.mode & _SET_ID
    if dropped or f"{_XATTR}security.capability" in entry.pax_headers:
        print_warnings([f"{path} was restored without its setuid bit, setgid bit or capabilities"])
    for key, value in entry.pax_headers.items():
        if key.startswith(f"{_XATTR}user."):
            os.setxattr(fd, key.removeprefix(_XATTR), os.fsencode(value))
    os.fchown(fd, entry.uid, entry.gid)
    os.fchmod(fd, stat.S_IMODE(entry.mode) & ~dropped)
    if entry.mtime:
        os.utime(fd, (entry.mtime, entry.mtime))
