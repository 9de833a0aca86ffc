"""Copies single files into a tar archive, each as it is at one moment."""

from __future__ import annotations

import hashlib
import os
import stat
import tarfile
import time
from typing import IO

from engine.cli.plugins.client import CommandError

CHUNK_BYTES = 1 << 20
_ATTEMPTS = 5
_RETRY_S = 0.1


def write_archive(paths: list[str], archive: IO[bytes]) -> dict[str, str]:
    """Replace the content of `archive`, and rewind it. A link is followed.

    Returns:
        The SHA-256 of each file.

    Raises:
        CommandError: A file keeps changing, or is no regular file.
    """
    archive.seek(0)
    digests = {path: _append(path, archive) for path in paths}
    archive.write(bytes(2 * tarfile.BLOCKSIZE))
    archive.truncate()
    archive.seek(0)
    return digests


def _append(path: str, archive: IO[bytes]) -> str:
    start = archive.tell()
    for _ in range(_ATTEMPTS):
        archive.seek(start)
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            before = os.fstat(file.fileno())
            if not stat.S_ISREG(before.st_mode):
                raise CommandError(f"{path} is not a regular file.")
            archive.write(_header(path, before))
            digest = hashlib.sha256()
            while chunk := file.read(min(CHUNK_BYTES, before.st_size - file.tell())):
                digest.update(chunk)
                archive.write(chunk)
            if (file.tell(), os.fstat(file.fileno()).st_ctime_ns) == (before.st_size, before.st_ctime_ns):
                archive.write(bytes(-before.st_size % tarfile.BLOCKSIZE))
                return digest.hexdigest()
        time.sleep(_RETRY_S)
    raise CommandError(f"{path} keeps changing while it is copied: bind its folder instead.")


def _header(path: str, status: os.stat_result) -> bytes:
    header = tarfile.TarInfo(path.removeprefix("/"))
    header.size = status.st_size
    header.mode = stat.S_IMODE(status.st_mode)
    header.uid, header.gid = status.st_uid, status.st_gid
    header.mtime = int(status.st_mtime)
    return header.tobuf(tarfile.PAX_FORMAT)
