"""Fetches the signatures of a digest from its repository, within limits. Nothing here is verified or trusted.

Sources: sigstore/cosign specs/SIGNATURE_SPEC.md and BUNDLE_SPEC.md; OCI distribution-spec v1.1, "Listing Referrers".
"""

from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from typing import cast

import msgspec
from msgspec.structs import replace

from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import SHA256_DIGEST, Digest
from engine.aggregates.values.image.reference import Reference
from engine.aggregates.values.image.signature import BUNDLE, SIMPLE_SIGNING
from engine.drivers.interfaces.registry import Credentials, Registry
from engine.drivers.interfaces.signatures import UnverifiedSignature
from engine.lib.errors import DriverError, ErrorKind

SIGNATURES_MAX = 32
"""The most signatures that are read under the tag, and again among the referrers. The newest are chosen."""
SIGNATURE_BYTES_MAX = 256 << 10
_BUNDLE_TYPE = "application/vnd.dev.sigstore.bundle.v0.3+json"
_FORMATS = {"application/vnd.dev.cosign.simplesigning.v1+json": SIMPLE_SIGNING, _BUNDLE_TYPE: BUNDLE}
_ARTIFACT_TYPES = frozenset(
    {_BUNDLE_TYPE, "application/vnd.dev.cosign.artifact.sig.v1+json", "application/vnd.oci.empty.v1+json"}
)
"""The last is what cosign writes for a bundle if the registry has no API for referrers."""
_PREDICATE_ANNOTATION = "dev.sigstore.bundle.predicateType"
_SIGNATURE_PREDICATE = "https://sigstore.dev/cosign/sign/v1"


class _Entry(msgspec.Struct, frozen=True, rename="camel"):
    """A descriptor of a referrer or of a layer."""

    digest: str = ""
    size: int = 0
    media_type: str = ""
    artifact_type: str = ""
    annotations: Mapping[str, str] | None = None

    @property
    def is_fetchable(self) -> bool:
        return self.size <= SIGNATURE_BYTES_MAX and SHA256_DIGEST.fullmatch(self.digest) is not None

    @property
    def may_be_signature(self) -> bool:
        predicate = (self.annotations or {}).get(_PREDICATE_ANNOTATION, _SIGNATURE_PREDICATE)
        return self.artifact_type in _ARTIFACT_TYPES and predicate == _SIGNATURE_PREDICATE


class _Document(msgspec.Struct, frozen=True):
    """A manifest or an index."""

    layers: tuple[_Entry, ...] | None = None
    manifests: tuple[_Entry, ...] | None = None


class SignatureSource:
    """Downloads image signatures from one repository of a registry, with one user's credentials."""

    def __init__(self, registry: Registry, reference: Reference, credentials: Credentials | None) -> None:
        self._registry = registry
        self._repository = replace(reference, tag="", digest="")
        self._credentials = credentials

    async def batches(self, digest: Digest) -> AsyncGenerator[list[UnverifiedSignature]]:
        """Yield the unverified signatures of an image digest, one list per signature manifest. Raises DriverError."""
        tag = digest.replace(":", "-")
        if batch := await self._signatures(await self._document(tag=f"{tag}.sig"), SIGNATURES_MAX):
            yield batch
        body = await self._registry.referrers(replace(self._repository, digest=digest), self._credentials)
        index = await self._document(tag=tag) if body is None else _decode(body)
        referrers = [entry for entry in index.manifests or () if entry.may_be_signature and entry.is_fetchable]
        for referrer in reversed(referrers[-SIGNATURES_MAX:]):
            limit = max(1, SIGNATURES_MAX // len(referrers))
            if batch := await self._signatures(await self._document(digest=referrer.digest), limit):
                yield batch

    async def _document(self, *, tag: str = "", digest: str = "") -> _Document:
        """Return a manifest or an index; an empty one if it does not exist."""
        try:
            remote = await self._registry.manifest(replace(self._repository, tag=tag, digest=digest), self._credentials)
        except DriverError as error:
            if error.kind is not ErrorKind.NOT_FOUND:
                raise
            return _Document()
        return _decode(remote.body)

    async def _signatures(self, manifest: _Document, limit: int) -> list[UnverifiedSignature]:
        layers = [layer for layer in manifest.layers or () if layer.media_type in _FORMATS and layer.is_fetchable]
        signatures = []
        for layer in reversed(layers[-limit:]):
            content = await self._blob(Digest(layer.digest))
            signatures.append(
                UnverifiedSignature(
                    format=_FORMATS[layer.media_type], content=content, annotations=layer.annotations or {}
                )
            )
        return signatures

    async def _blob(self, digest: Digest) -> bytes:
        """Return a blob. Its digest proves nothing, so it is not compared."""
        content = bytearray()
        source = cast("AsyncGenerator[bytes]", self._registry.blob(self._repository, digest, self._credentials))
        async with aclosing(source) as chunks:
            async for chunk in chunks:
                content += chunk
                if len(content) > SIGNATURE_BYTES_MAX:
                    raise DriverError("pull signature", f"a signature is larger than {SIGNATURE_BYTES_MAX >> 10} KiB")
        return bytes(content)


def _decode(body: bytes) -> _Document:
    try:
        return bounded_json.decode_as(body, _Document)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return _Document()
