"""Worker tasks that receive an archive and write files that can become blobs.

`receive_archive` splits an image archive (docker load) into its members. `receive_layer` decompresses the tar of a root
file system (docker import). `compress_layer` compresses a layer (docker push, outputs of builds).
"""

import hashlib
import io
import os
import queue
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from engine.drivers.linux.sandbox.protocol import TaskError, report
from engine.drivers.linux.storage.tar.decompress import GZIP, MAGIC_BYTES, ZSTD, CompressionError, decompressed
from engine.drivers.linux.storage.tar.reader import LINK, REGULAR, SYMLINK, TarError, TarReader
from engine.drivers.linux.storage.tasks.fields import (
    ArchiveLink,
    ArchiveMember,
    CompressFields,
    DirectoryFields,
    OutputFields,
    ReceivedArchive,
    WrittenFile,
)
from engine.lib.files import closing_fd

_TAR_MAGIC, _TAR_MAGIC_AT = b"ustar", 257
_HEAD_BYTES = _TAR_MAGIC_AT + len(_TAR_MAGIC)
_MEMBERS_MAX = 100_000
_CHUNK = 1 << 20
_GZIP_LEVEL = 1
_GZIP_WINDOW_BITS = 31
"""Selects gzip's header, in which isal omits time and name, so that the same layer gives the same bytes."""
_BLOB_PREFIX = "blobs/sha256/"


def receive_archive(fields: DirectoryFields[str]) -> ReceivedArchive:
    """Write each regular member of the archive on stdin to a file that is named by its number.

    A likely layer is reported as soon as it is complete, with its number, its digest and whether it is uncompressed.
    """
    members: list[ArchiveMember | ArchiveLink] = []
    raw = io.FileIO(0, closefd=False)
    reader = TarReader(decompressed(raw))
    syncing = _BackgroundSync()
    try:
        for entry in reader:
            name = os.fsdecode(entry.name)
            if len(members) >= _MEMBERS_MAX:
                raise TaskError("invalid", "too many members in the archive")
            if entry.kind == REGULAR and entry.sparse is None:
                written = _write(reader.chunks(), f"{fields['directory']}/{len(members)}", syncing.add)
                member: ArchiveMember = {"name": name, "number": len(members), **written}
                members.append(member)
                _verify_name(member)
                _report_if_layer(member)
                report(progress=member["size"])
            elif entry.kind in (LINK, SYMLINK):
                members.append({"name": name, "link": os.fsdecode(entry.link), "hard": entry.kind == LINK})
        reader.drain()
    except (TarError, CompressionError) as error:
        raise TaskError("invalid", str(error)) from error
    syncing.finish()
    # Read what follows the archive, because the engine writes until the client has sent everything
    while raw.read(_CHUNK):
        pass
    return {"members": members}


def receive_layer(fields: OutputFields[str]) -> WrittenFile:
    """Decompress stdin into the file."""
    source = decompressed(io.FileIO(0, closefd=False))

    def chunks() -> Iterator[memoryview]:
        while chunk := source():
            yield memoryview(chunk)
            report(progress=len(chunk))

    try:
        return _write(chunks(), fields["file"])
    except CompressionError as error:
        raise TaskError("invalid", str(error)) from error


def compress_layer(fields: CompressFields[str]) -> WrittenFile:
    """Write the layer on stdin with another codec. Progress counts uncompressed bytes."""
    compressor = _compressor(fields["codec"], fields["level"])

    def chunks() -> Iterator[memoryview]:
        for data in iter(decompressed(io.FileIO(0, closefd=False)), b""):
            yield memoryview(compressor.compress(data) if compressor else data)
            report(progress=len(data))
        yield memoryview(compressor.flush() if compressor else b"")

    return _write(chunks(), fields["file"])


def _compressor(codec: str, level: int | None) -> Any:
    """Return None for `uncompressed`."""
    if codec == "uncompressed":
        return None
    if codec == "zstd":
        from compression import zstd  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

        return zstd.ZstdCompressor(level=level or 3)
    if level is not None:
        # isal has only the lowest levels.

        return zlib.compressobj(level, wbits=_GZIP_WINDOW_BITS)
    from isal import isal_zlib  # noqa: PLC0415 - loaded only for tasks that list it (workers.py)

    return isal_zlib.compressobj(_GZIP_LEVEL, wbits=_GZIP_WINDOW_BITS)


class _BackgroundSync:
    """Syncs files in a thread while the next ones are received."""

    def __init__(self) -> None:
        self._files: queue.SimpleQueue[int] = queue.SimpleQueue()
        self._error: OSError | None = None
        self._thread = threading.Thread(target=self._run, name="sync", daemon=True)
        self._thread.start()

    def add(self, fd: int) -> None:
        self._files.put(os.dup(fd))

    def finish(self) -> None:
        """Wait for the last one. Raises the first error."""
        self._files.put(-1)
        self._thread.join()
        if self._error is not None:
            raise self._error

    def _run(self) -> None:
        while (fd := self._files.get()) >= 0:
            try:
                os.fsync(fd)
            except OSError as error:
                self._error = self._error or error
            finally:
                os.close(fd)


def _write(chunks: Iterable[memoryview], path: str, sync: Callable[[int], None] = os.fsync) -> WrittenFile:
    """Write and hash in one pass. The file is synced, because it becomes a blob by a rename."""
    content_hash = hashlib.sha256()
    size = 0
    head = b""
    with closing_fd(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)) as fd:
        for chunk in chunks:
            content_hash.update(chunk)
            size += len(chunk)
            if len(head) < _HEAD_BYTES:
                head += bytes(chunk[: _HEAD_BYTES - len(head)])
            while chunk:
                chunk = chunk[os.write(fd, chunk) :]
        sync(fd)
    return {
        "digest": "sha256:" + content_hash.hexdigest(),
        "size": size,
        "magic": head[:MAGIC_BYTES].hex(),
        "tar": head[_TAR_MAGIC_AT:] == _TAR_MAGIC,
    }


def _report_if_layer(member: ArchiveMember) -> None:
    if member["tar"] or bytes.fromhex(member["magic"]).startswith((GZIP, *ZSTD)):
        report(found={"number": member["number"], "digest": member["digest"], "is_uncompressed": member["tar"]})


def _verify_name(member: ArchiveMember) -> None:
    """Check the digest of a member that is named by a digest."""
    _, prefix, hexadecimal = member["name"].rpartition(_BLOB_PREFIX)
    if prefix and member["digest"] != f"sha256:{hexadecimal}":
        raise TaskError("invalid", f"{member['name']} has the digest {member['digest']}")
