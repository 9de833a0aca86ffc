"""The only module that makes a `VerifiedLayer`: a blob and a DiffID become a pair after the blob's content was hashed.

What a compressed blob contains is noted in an extended attribute of its file. So each blob is read once, and the note
is deleted with it. A blob without a note, such as one that an earlier version has stored, is read when it is needed.
"""

import contextlib
import io
import os

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import DiffID, Digest
from engine.aggregates.values.image.descriptor import DOCKER_LAYER, DOCKER_LAYERS, Descriptor, codec_of
from engine.drivers.interfaces.storage import VerifiedLayer
from engine.drivers.linux.storage.errors import as_driver_error
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.tar.decompress import MAGIC_BYTES, codec_by_magic
from engine.drivers.linux.storage.workers import HASH_LAYER, Workers
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError, ErrorKind

_NOTE = "user.ishmael.layer"


class _Content(msgspec.Struct, frozen=True):
    """The digest of a blob's decompressed bytes, and the total size of the files in it, if they were counted."""

    diff_id: DiffID
    size: int | None = None


def written_layer(digest: Digest, size: int) -> VerifiedLayer:
    """Return the layer for an uncompressed tar that a worker has hashed while it wrote it."""
    return VerifiedLayer(diff_id=DiffID(digest), blob=Descriptor(media_type=DOCKER_LAYER, digest=digest, size=size))


class LayerVerifier:
    """Checks stored blobs against DiffIDs. All methods raise DriverError."""

    def __init__(self, layout: DataRootLayout, workers: Workers) -> None:
        self._layout = layout
        self._workers = workers
        self._locks = KeyedLocks()

    async def verify(self, digest: Digest, media_type: str, diff_id: DiffID) -> VerifiedLayer:
        """See `LayerStore.verify`."""
        blob, codec = self._describe(digest, media_type)
        if codec == "uncompressed":
            actual = DiffID(digest)  # The blob store has hashed these very bytes.
        else:
            async with self._locks.hold(digest):
                actual = (self._noted(digest) or await self._hash(digest)).diff_id
        if actual != diff_id:
            message = f"layers from manifest don't match image configuration: {actual} is not {diff_id}"
            raise DriverError("verify layer", message, kind=ErrorKind.INVALID)
        return VerifiedLayer(diff_id=diff_id, blob=blob)

    async def hashed(self, digest: Digest, media_type: str, diff_id: DiffID, size: int | None = None) -> VerifiedLayer:
        """Return the layer for a blob whose DiffID a worker has just checked, or has kept by recompressing a layer."""
        if self._noted(digest) is None:
            await self._note(digest, _Content(diff_id, size))
        return VerifiedLayer(diff_id=diff_id, blob=self._describe(digest, media_type)[0])

    async def unpacked_size(self, layer: VerifiedLayer) -> int:
        """Return the total size of a layer's files in bytes, without creating them."""
        content = self._noted(layer.blob.digest)
        if content is None or content.size is None:
            content = await self._hash(layer.blob.digest)
        return content.size or 0

    def _describe(self, digest: Digest, media_type: str) -> tuple[Descriptor, str]:
        """Return a blob's true descriptor and codec. A false size or media type would spread to other images too."""
        with as_driver_error("verify layer"), io.FileIO(self._layout.blob(digest)) as file:
            codec = codec_by_magic(file.read(MAGIC_BYTES))
            blob = Descriptor(media_type=media_type, digest=digest, size=os.fstat(file.fileno()).st_size)
        if codec in DOCKER_LAYERS and codec != codec_of(blob):
            blob = replace(blob, media_type=DOCKER_LAYERS[codec])
        return blob, codec

    async def _hash(self, digest: Digest) -> _Content:
        async with self._workers.limiter:
            with as_driver_error("verify layer"), io.FileIO(self._layout.blob(digest)) as file:
                found = await self._workers.run(HASH_LAYER(blob=digest), stdin=file.fileno())
        content = _Content(DiffID(found["diff_id"]), found["size"])
        await self._note(digest, content)
        return content

    def _noted(self, digest: Digest) -> _Content | None:
        try:
            return msgspec.json.decode(os.getxattr(self._layout.blob(digest), _NOTE), type=_Content)
        except OSError, ValueError, msgspec.DecodeError:
            return None

    async def _note(self, digest: Digest, content: _Content) -> None:
        with contextlib.suppress(OSError):  # The blob is then read again the next time.
            await on_disk(os.setxattr, self._layout.blob(digest), _NOTE, msgspec.json.encode(content))
