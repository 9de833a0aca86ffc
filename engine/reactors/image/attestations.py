"""The attestations of an image: pulls them with their index, and reads their in-toto statements."""

from collections.abc import AsyncGenerator, Collection, Iterator, Sequence
from contextlib import aclosing, contextmanager
from typing import cast

import msgspec
from msgspec.structs import replace

from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import Digest, short
from engine.aggregates.values.image.descriptor import Descriptor
from engine.aggregates.values.image.manifest import IndexEntry, Manifest, parse_manifest
from engine.aggregates.values.image.target import StoredManifest
from engine.drivers.interfaces.registry import Registry
from engine.drivers.interfaces.storage import BlobStore, chunks_of
from engine.lib.concurrency.caches import Cache
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.planning.image.requests import PullRequest
from engine.projections.images import Images, Resolved
from engine.reactors.image import progress
from engine.reactors.image.content.downloads import Downloads
from engine.reactors.image.content.holds import Hold

MANIFESTS_MAX, BLOBS_MAX, BYTES_MAX = 8, 128, 256 << 20
"""The limits of a pull: the manifests with attestations of one image, and the blobs and bytes in each of them."""
PREDICATE_TYPE = "in-toto.io/predicate-type"
STATEMENT_BYTES_MAX = 80 << 20


class _Layer(msgspec.Struct, frozen=True, rename="camel"):
    media_type: str
    digest: str
    size: int
    annotations: dict[str, str] = {}


class _Manifest(msgspec.Struct, frozen=True):
    layers: tuple[_Layer, ...]


class AttestationPuller:
    """Pulls attestations. An image runs without them, so a failure is only reported."""

    def __init__(self, images: Images, registry: Registry, blobs: BlobStore, downloads: Downloads) -> None:
        self._images = images
        self._registry = registry
        self._blobs = blobs
        self._downloads = downloads
        self._failures = Cache[str, str](1 << 20)
        """Lasting errors by repository digest. Asking again would count against Docker Hub's limit in every pull."""

    async def pull(
        self, request: PullRequest, entries: Sequence[IndexEntry], hold: Hold, emit: progress.Emit
    ) -> list[StoredManifest]:
        """Download the attestations that these entries of an image index refer to, and return their manifests.

        Their blobs are added to `hold`, which protects them from garbage collection. An attestation that cannot be
        downloaded is left out, with a progress message. So are those after the first `MANIFESTS_MAX`.
        """
        manifests = []
        digests = list(dict.fromkeys(entry.descriptor.digest for entry in entries))
        for digest in digests[:MANIFESTS_MAX]:
            by_digest = replace(request, reference=replace(request.reference, tag="", digest=digest))
            failure = self._failures.get(str(by_digest.reference))
            try:
                if failure is None:
                    manifests.append(await self._stored(digest, hold) or await self._fetch(by_digest, hold))
            except (DriverError, Rejected) as error:
                failure = error.message
                if isinstance(error, Rejected) or error.kind in (ErrorKind.NOT_FOUND, ErrorKind.INVALID):
                    self._failures.add(str(by_digest.reference), failure)
            if failure is not None:
                await emit(progress.status(f"Attestation {short(digest)} is left out: {failure}"))
        if len(digests) > MANIFESTS_MAX:
            await emit(progress.status(f"Only {MANIFESTS_MAX} of {len(digests)} attestations are pulled"))
        return manifests

    async def _stored(self, digest: Digest, hold: Hold) -> StoredManifest | None:
        if (manifest := self._images.manifest(digest)) is not None:
            await hold.add(blob.digest for blob in manifest.blobs)
        return self._images.manifest(digest) if manifest else None  # A removal may have come before the hold.

    async def _fetch(self, request: PullRequest, hold: Hold) -> StoredManifest:
        remote = await self._registry.manifest(request.reference, request.credentials)
        parsed = parse_manifest(remote.body, remote.descriptor.media_type)
        if not isinstance(parsed, Manifest):
            raise Rejected(Reason.INVALID, "it is an index")
        manifest = parsed.stored_as(remote.descriptor)
        if len(manifest.blobs) > BLOBS_MAX or sum(blob.size for blob in manifest.blobs) > BYTES_MAX:
            raise Rejected(Reason.INVALID, f"it has more than {BLOBS_MAX} blobs or {BYTES_MAX >> 20} MiB")
        await hold.add(blob.digest for blob in manifest.blobs)
        for blob in (manifest.config, *manifest.layers):
            await self._downloads.fetch(request.reference, blob, request.credentials, is_layer=False)
            if not await self._has_size(blob):
                raise Rejected(Reason.INVALID, f"it states a false size for {blob.digest}")
        await self._blobs.ingest(chunks_of(remote.body), remote.descriptor.digest)
        return manifest

    async def _has_size(self, blob: Descriptor) -> bool:
        """Check the size of a stored blob. A download does that too, but the blob may have been here already."""
        size = 0
        async with aclosing(cast("AsyncGenerator[bytes]", self._blobs.stream(blob.digest))) as chunks:
            async for chunk in chunks:
                size += len(chunk)
                if size > blob.size:
                    break
        return size == blob.size


async def read_statements(
    blobs: BlobStore, images: Images, resolved: Resolved, predicate_types: Collection[str], *, with_bodies: bool
) -> list[dict[str, object]]:
    """Return an image's `AttestationStatement`s of the given predicate types, or all if none is given.

    Only attestations in the index to which the requested name refers are read. Anybody could publish another index that
    lists the same image with false statements.

    Raises:
        Rejected: A statement is invalid, or they are too large together.
        DriverError: A blob cannot be read.
    """
    attachments = images.attachments(resolved.index) if resolved.index else ()
    stored = next((manifest for entry, manifest in attachments if entry.subject == resolved.digest), None)
    if stored is None:
        return []
    manifest_body = await blobs.read(stored.descriptor.digest)
    with _as_invalid():
        manifest = bounded_json.decode_as(manifest_body, _Manifest)
    statements: list[dict[str, object]] = []
    total_bytes = 0
    for layer in manifest.layers:
        predicate_type = layer.annotations.get(PREDICATE_TYPE)
        if not predicate_type or (predicate_types and predicate_type not in predicate_types):
            continue
        statement: dict[str, object] = {"Descriptor": layer, "PredicateType": predicate_type}
        if with_bodies:
            body = await blobs.read(Digest(layer.digest))
            total_bytes += len(body)
            if total_bytes > STATEMENT_BYTES_MAX:
                raise Rejected(Reason.INVALID, "the statements are too large for one response: choose a type")
            with _as_invalid():
                statement["Statement"] = msgspec.json.decode(body, type=msgspec.Raw)
        statements.append(statement)
    return statements


@contextmanager
def _as_invalid() -> Iterator[None]:
    try:
        yield
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:  # an archive may bring any bytes
        raise Rejected(Reason.INVALID, f"the image has an invalid attestation: {error}") from error
