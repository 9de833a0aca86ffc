"""Notes which entries of an archive land in a container's own layer, and reads them back for its recipe."""

import binascii
import os
import posixpath
import stat
from collections.abc import Iterable, Iterator
from functools import cache

from engine.drivers.linux.storage.tar.reader import Entry


class CopiedFiles:
    """The entries of one archive that is unpacked in the folder `path`, without those in `mounts`."""

    def __init__(self, path: str, mounts: Iterable[str], *, bytes_max: int, entry_bytes: int) -> None:
        self._path = path
        self._mounts = tuple(f"{os.path.realpath(mount)}/" for mount in mounts)
        self._entry_bytes = entry_bytes
        self._bytes_left = bytes_max
        self._owners: dict[str, tuple[int, int]] = {}
        self._real_folder = cache(os.path.realpath)

    def noting(self, entries: Iterable[Entry]) -> Iterator[Entry]:
        for entry in entries:
            yield entry
            path = posixpath.normpath(f"{self._path.rstrip('/')}/{os.fsdecode(entry.name).lstrip('/')}")
            if self._bytes_left > 0 and path != posixpath.normpath(self._path) and not self._is_in_mount(path):
                self._bytes_left -= self._entry_bytes
                self._owners[path] = entry.uid, entry.gid

    def _is_in_mount(self, path: str) -> bool:
        folder, name = posixpath.split(path)
        return f"{posixpath.join(self._real_folder(folder), name)}/".startswith(self._mounts)

    def read(self) -> list[dict[str, object]] | None:
        """Return the fields of each `CopiedFile`; None if they are too large, or one cannot be kept."""
        if self._bytes_left <= 0:
            return None
        files: list[dict[str, object]] = []
        try:
            for path, (uid, gid) in self._owners.items():
                status = os.lstat(path)
                self._bytes_left -= 0 if stat.S_ISDIR(status.st_mode) else status.st_size
                if self._bytes_left < 0 or not path.isprintable() or (content := _content(path, status)) is None:
                    return None
                encoded = binascii.b2a_base64(content, newline=False).decode()
                files.append({"path": path, "mode": status.st_mode, "uid": uid, "gid": gid, "content": encoded})
        except OSError:  # A later entry has replaced a folder above it.
            return None
        return files


def _content(path: str, status: os.stat_result) -> bytes | None:
    if stat.S_ISLNK(status.st_mode):
        return os.readlink(os.fsencode(path))
    if not stat.S_ISREG(status.st_mode):
        return b"" if stat.S_ISDIR(status.st_mode) else None
    with open(path, "rb") as file:
        return file.read(status.st_size)
