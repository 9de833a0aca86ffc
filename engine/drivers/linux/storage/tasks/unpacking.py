"""Worker task: decompresses a layer blob, verifies its DiffID, and creates its files.

The blob is stdin. Progress is reported in compressed bytes, at most one line per chunk.
"""

import hashlib
import io
import os
import queue
import threading
from collections.abc import Callable

from engine.drivers.linux.sandbox.protocol import TaskError, report
from engine.drivers.linux.storage.tar.decompress import CompressionError, decompressed
from engine.drivers.linux.storage.tar.inheritance import inherit
from engine.drivers.linux.storage.tar.reader import REGULAR, SYMLINK, TarError, TarReader
from engine.drivers.linux.storage.tar.unpack import Rules, Unpacker, UnpackError
from engine.drivers.linux.storage.tasks.fields import HashFields, InheritFields, UnpackedLayer, UnpackFields
from engine.drivers.linux.storage.tree.copying import copy_tree

_CHUNKS_AHEAD = 4
_SIZE_MAX = 1 << 50
"""A sparse file can claim any size, and the sum for an image must fit into 64 bits."""


def unpack_layer(fields: UnpackFields[str]) -> UnpackedLayer:
    """Unpack the blob on stdin."""
    directory = fields["directory"]
    hashed = fields["hashed"]
    below = fields["below"]
    if below:
        copy_tree(below, directory)
    read_chunk = decompressed(io.FileIO(0, closefd=False))
    source = _ReadAhead(read_chunk, hashed=hashed)
    root_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    unpacker = Unpacker(root_fd, Rules(layer=True, merged=below is not None))
    reader = TarReader(source.read)
    try:
        unpacker.apply(reader)
        reader.drain()
    except (TarError, UnpackError, CompressionError) as error:
        raise TaskError("invalid", f"failed to register layer: {error}") from error
    finally:
        os.close(root_fd)
    diff_id = source.digest()
    expected = fields["expects"]
    if hashed and expected and diff_id != expected:
        raise TaskError("invalid", f"layers from manifest don't match image configuration: {diff_id} is not {expected}")
    if "implied" in fields:
        with open(fields["implied"], "w") as file:
            file.writelines(f"{path.hex()}\n" for path, _ in unpacker.implied.items())
    return {"size": unpacker.size, "entries": unpacker.entries, "diff_id": diff_id if hashed else ""}


def hash_layer(fields: HashFields) -> UnpackedLayer:
    """Return what `unpack_layer` would for the blob on stdin, without creating its files."""
    source = _ReadAhead(decompressed(io.FileIO(0, closefd=False)), hashed=True)
    reader = TarReader(source.read)
    size = 0
    entries = 0
    try:
        for entry in reader:
            entries += 1
            if entry.kind == REGULAR:
                size += entry.size
            elif entry.kind == SYMLINK:
                size += len(entry.link)
        reader.drain()
    except (TarError, CompressionError) as error:
        raise TaskError("invalid", f"failed to register layer {fields['blob']}: {error}") from error
    return {"size": min(size, _SIZE_MAX), "entries": entries, "diff_id": source.digest()}


def inherit_directories(fields: InheritFields[str]) -> None:
    """Give the implied directories of a layer the attributes that they have in the layers below."""
    with open(fields["implied"]) as lines:
        for line in lines:
            inherit(fields["directory"], bytes.fromhex(line), fields["lowers"])


class _ReadAhead:
    """Decompresses and hashes in a thread while the main thread creates files. Both release the GIL."""

    def __init__(self, source: Callable[[], bytes], *, hashed: bool) -> None:
        self._source = source
        self._hash = hashlib.sha256()
        self._hashed = hashed
        self._chunks: queue.Queue[bytes | BaseException] = queue.Queue(_CHUNKS_AHEAD)
        self._ended = False
        self._thread = threading.Thread(target=self._produce, name="decompress", daemon=True)
        self._thread.start()

    def read(self) -> bytes:
        if self._ended:
            return b""
        chunk = self._chunks.get()
        if isinstance(chunk, BaseException):
            self._ended = True
            raise chunk
        self._ended = not chunk
        return chunk

    def digest(self) -> str:
        """Return the digest of all data. Call it after `read` has returned b""."""
        self._thread.join()
        return "sha256:" + self._hash.hexdigest()

    def _produce(self) -> None:
        try:
            while chunk := self._source():
                if self._hashed:
                    self._hash.update(chunk)
                self._chunks.put(chunk)
                report(progress=_consumed())
        except BaseException as error:
            self._chunks.put(error)  # `read` raises it
        else:
            self._chunks.put(b"")


def _consumed() -> int:
    """Return how many bytes of the blob were read; 0 if unknown (a pipe)."""
    try:
        return os.lseek(0, 0, os.SEEK_CUR)
    except OSError:
        return 0
