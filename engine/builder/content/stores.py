"""Places outside the engine that keep manifests and blobs for builds: a registry, or an OCI layout of the client.

Nothing that they send is trusted: documents have a maximal size, and everything is checked against its digest. Source:
containerd api/services/content/v1, moby/buildkit session/content.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from typing import Protocol, cast

from msgspec.structs import replace

from engine.aggregates.values.ids import ChainID, DiffID, Digest
from engine.aggregates.values.image.descriptor import Descriptor, descriptor_of
from engine.aggregates.values.image.layers import chain_id
from engine.aggregates.values.image.reference import Reference
from engine.builder.session.sessions import Session, decode_response
from engine.drivers.interfaces.registry import Credentials, Registry
from engine.drivers.interfaces.storage import BlobStore, LayerStore, StoredLayer, VerifiedLayer, chunks_of
from engine.lib.concurrency.keyed_tasks import KeyedLimiters
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.retries import BACKOFF_S, Retries
from engine.lib.rpc import grpc
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.reactors.image.content.holds import Hold

DOCUMENT_BYTES_MAX = 8 << 20
CONTENT = "/containerd.services.content.v1.Content"
_WRITE, _COMMIT = 1, 2
_CHUNK_BYTES = 1 << 20
Chunks = Callable[[int], AsyncIterator[bytes]]
"""Returns the bytes of a blob from an offset on."""


class Store(Protocol):
    """A place outside the engine with manifests and blobs. All methods raise DriverError."""

    async def manifest(self, digest: str = "") -> bytes:
        """Return a manifest or an index; without a digest, the one that the store's name refers to."""
        ...

    def read(self, digest: Digest) -> AsyncIterator[bytes]:
        """Yield a blob, not verified."""
        ...

    async def has(self, blob: Descriptor) -> bool: ...

    async def write(self, blob: Descriptor, chunks: Chunks) -> None: ...

    async def publish(self, manifest: Descriptor, body: bytes) -> None:
        """Write a manifest whose blobs were written, and let the store's name refer to it."""
        ...


class RegistryStore:
    """A `Store` in a registry's repository, named by one of its tags."""

    def __init__(self, registry: Registry, name: Reference, credentials: Credentials | None) -> None:
        self._registry = registry
        self._name = name
        self._credentials = credentials

    async def manifest(self, digest: str = "") -> bytes:
        name = replace(self._name, tag="", digest=digest) if digest else self._name
        return (await self._registry.manifest(name, self._credentials)).body

    def read(self, digest: Digest) -> AsyncIterator[bytes]:
        return self._registry.blob(self._name, digest, self._credentials)

    async def has(self, blob: Descriptor) -> bool:
        return await self._registry.has_blob(self._name, blob, self._credentials)

    async def write(self, blob: Descriptor, chunks: Chunks) -> None:
        await self._registry.push_blob(self._name, blob, chunks, self._credentials)

    async def publish(self, manifest: Descriptor, body: bytes) -> None:
        await self._registry.push_manifest(self._name, manifest, body, self._credentials)


class ClientStore:
    """A `Store` in a folder of the client, which itself reads and writes the names in `index.json`.

    Args:
        name: The id by which the client knows the folder.
        root_digest: The digest that the client found in the index.
    """

    def __init__(self, session: Session, name: str, root_digest: str = "") -> None:
        self._session = session
        self._metadata = (("buildkit-attachable-store-id", name),)
        self._root_digest = root_digest

    async def manifest(self, digest: str = "") -> bytes:
        return await read_document(self, Digest(digest or self._root_digest))

    async def read(self, digest: Digest) -> AsyncIterator[bytes]:
        with self._session.calling(f"{CONTENT}/Read", self._metadata) as stream:
            await stream.send(grpc.framed(encode(pb.ContentRequest(digest=digest))), end=True)
            async for message in grpc.Messages(stream):
                yield decode_response(message, pb.ContentChunk).data
            await grpc.finish(stream)

    async def has(self, blob: Descriptor) -> bool:
        with self._session.calling(f"{CONTENT}/Info", self._metadata) as stream:
            await stream.send(grpc.framed(encode(pb.ContentRequest(digest=blob.digest))), end=True)
            return bool(await grpc.Messages(stream).one())

    async def write(self, blob: Descriptor, chunks: Chunks) -> None:
        """Upload a blob to the client's store.

        The client acknowledges each message. It ends the call early if it has the blob by now.
        """
        ref = f"{self._session.id}-{blob.digest}"
        request = partial(pb.ContentWrite, ref=ref, total=blob.size, expected=blob.digest)
        offset = 0
        with self._session.calling(f"{CONTENT}/Write", self._metadata, tolerated=grpc.EXISTS) as stream:
            acknowledgements = grpc.Messages(stream)
            async with closed_after(chunks(0)) as source:
                async for chunk in source:
                    for start in range(0, len(chunk), _CHUNK_BYTES):
                        data = chunk[start : start + _CHUNK_BYTES]
                        await stream.send(grpc.framed(encode(request(action=_WRITE, offset=offset, data=data))))
                        if not await acknowledgements.batch():
                            await grpc.finish(stream)
                        offset += len(data)
            await stream.send(grpc.framed(encode(request(action=_COMMIT, offset=offset))), end=True)
            await grpc.finish(stream)

    async def publish(self, manifest: Descriptor, body: bytes) -> None:
        await self.write(manifest, partial(chunks_of, body))


class Content:
    """Moves blobs between stores and the engine's own. A hold keeps what arrives."""

    def __init__(self, blobs: BlobStore, layers: LayerStore) -> None:
        self.blobs = blobs
        self._layers = layers
        self._transfers = KeyedLimiters(8)

    async def add(self, body: bytes, media_type: str, hold: Hold) -> Descriptor:
        """Store a document."""
        blob = descriptor_of(body, media_type)
        await hold.add((blob.digest,))
        if not await self.blobs.has(blob.digest):
            await self.blobs.ingest(chunks_of(body), blob.digest)
        return blob

    async def fetch(self, store: Store, blob: Descriptor, hold: Hold) -> None:
        """Copy a blob from a store, unless it is here. Raises DriverError(INVALID) if the store sends other bytes."""
        await hold.add((blob.digest,))
        if not await self.blobs.has(blob.digest):
            async with self._transfers[store], closed_after(store.read(blob.digest)) as chunks:
                await self.blobs.ingest(chunks, blob.digest, size=blob.size)

    async def fetch_layer(self, store: Store, blob: Descriptor, diff_id: DiffID, hold: Hold) -> VerifiedLayer:
        """Like `fetch`, and check that the blob is this layer."""
        await self.fetch(store, blob, hold)
        return await self._layers.verify(blob, diff_id)

    async def send(self, store: Store, blob: Descriptor) -> None:
        """Write a blob of the engine to a store that lacks it."""
        async with self._transfers[store]:
            if not await store.has(blob):
                await store.write(blob, partial(self.blobs.stream, blob.digest))

    async def unpack(self, blob: Descriptor, diff_id: DiffID, parent: ChainID | None, hold: Hold) -> StoredLayer:
        """Return the layer of a held blob."""
        await hold.add(layers=(chain_id(parent, diff_id),))
        return await self._layers.unpack(blob.digest, blob.media_type, diff_id, parent)


async def read_document(store: Store, digest: Digest) -> bytes:
    """Return a small blob, verified. Raises DriverError."""
    body = await read_small(store.read(digest), digest)
    if descriptor_of(body, "").digest != digest:
        raise DriverError("read", f"the content of {digest} does not match its digest", kind=ErrorKind.INVALID)
    return body


async def read_small(source: AsyncIterator[bytes], name: str) -> bytes:
    """Read a whole stream. Raises DriverError(INVALID) for more than 8 MiB."""
    body = bytearray()
    async with closed_after(source) as chunks:
        async for chunk in chunks:
            body += chunk
            if len(body) > DOCUMENT_BYTES_MAX:
                raise DriverError("read", f"{name} is larger than {DOCUMENT_BYTES_MAX} bytes", kind=ErrorKind.INVALID)
    return bytes(body)


async def resumed(
    download: Callable[[], AsyncIterator[bytes]], backoff_s: Sequence[float] = BACKOFF_S
) -> AsyncIterator[bytes]:
    """Yield a download that is repeated after errors that may pass. Each attempt skips what was delivered before."""
    retries = Retries(backoff_s)
    delivered = 0
    while True:
        position = 0
        try:
            async with closed_after(download()) as chunks:
                async for chunk in chunks:
                    position += len(chunk)
                    if position > delivered:
                        yield chunk[delivered - position :]
                        delivered = position
                        retries.reset()
        except DriverError as error:
            if not (error.retriable and await retries.wait(error)):
                raise
        else:
            return


def closed_after(chunks: AsyncIterator[bytes]) -> aclosing[AsyncGenerator[bytes]]:
    """Close a driver's stream after the block, which releases its files and connections."""
    return aclosing(cast("AsyncGenerator[bytes]", chunks))
