"""The documents that describe built images to others: manifests, attestations, and an index of them.

Source: OCI image-spec; in-toto Statement v1; moby/buildkit docs/attestations/attestation-storage.md.
"""

from collections.abc import Mapping, Sequence
from urllib.parse import quote

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.image import descriptor as types
from engine.aggregates.values.image.descriptor import Descriptor, codec_of, descriptor_of
from engine.aggregates.values.image.manifest import (
    ATTESTATION,
    ATTESTATION_OF,
    ImageIndex,
    Manifest,
    descriptor,
    parse_manifest,
)
from engine.aggregates.values.image.reference import Reference
from engine.aggregates.values.image.target import Documents, StoredManifest
from engine.builder.documents.outputs import Output, invalid
from engine.formats.dockerfile.platforms import format_platform
from engine.formats.llb.operations import Platform
from engine.lib.gocompat.json_fields import omit_empty

IN_TOTO, PREDICATE_TYPE = "application/vnd.in-toto+json", "in-toto.io/predicate-type"
_UNKNOWN = {"architecture": "unknown", "os": "unknown"}
"""The platform of attestations, so that no engine tries to run them."""
_OCI_LAYERS = {"uncompressed": types.OCI_LAYER, "gzip": types.OCI_LAYER_GZIP, "zstd": types.OCI_LAYER_ZSTD}
Json = dict[str, object]


class Attestation(msgspec.Struct, frozen=True, kw_only=True):
    """A claim about a result.

    Attributes:
        predicate: The predicate, as JSON.
        file: The attestation's file name among exported files.
        is_default: Nobody asked for it (`inline-only`), so it is left out where it would change the output's format.
    """

    predicate_type: str
    predicate: bytes
    file: str
    is_default: bool = False

    def statement(self, subjects: Mapping[str, str]) -> bytes:
        """Return the in-toto statement about subjects, which are digests by name."""
        entries = (
            msgspec.json.encode({"name": name, "digest": digest_set(digest)}) for name, digest in subjects.items()
        )
        before, after = self.around_subjects()
        return before + b",".join(entries) + after

    def around_subjects(self) -> tuple[bytes, bytes]:
        """Return the text of the statement before and after its subjects, which may be millions of files."""
        kind = msgspec.json.encode(self.predicate_type)
        before = b'{"_type":"https://in-toto.io/Statement/v1","predicateType":%s,"subject":[' % kind
        return before, b'],"predicate":%s}' % self.predicate


class Image(msgspec.Struct, frozen=True, kw_only=True):
    """The blobs of one platform's image.

    Attributes:
        layers: The layers, lowest first.
        rewritten: The latest file time, in Unix seconds, of the layers whose times were clamped.
    """

    platform: Platform
    config: Descriptor
    layers: tuple[Descriptor, ...]
    attestations: tuple[Attestation, ...] = ()
    rewritten: Mapping[Descriptor, int] = {}


class Layout:
    """The documents of one output. Raises Rejected(INVALID) if its attributes contradict each other."""

    def __init__(self, images: Sequence[Image], output: Output, *, is_index: bool) -> None:
        _check(images, output, is_index=is_index)
        self._output = output
        has_zstd = any(codec_of(layer) == "zstd" for image in images for layer in image.layers)
        needs_oci = output.kind == "oci" or is_index or has_zstd or bool(output.annotations)
        self._is_oci = needs_oci if output.oci_types is None else output.oci_types
        self.images = images
        self.documents: dict[Descriptor, bytes] = {}
        self.manifests = [self._manifest(image) for image in images]
        self.attestations = [
            self._attestation_blobs(image, manifest) if is_index and self._is_oci and image.attestations else ()
            for image, manifest in zip(images, self.manifests, strict=True)
        ]
        """For each image: the manifest of its attestations, followed by the blobs in it; or nothing."""
        self.index = self._index() if is_index else None
        self.root = self.index or self.manifests[0]
        place = "index-descriptor" if is_index else "manifest-descriptor"
        self.annotations = output.annotated(place, format_platform(images[0].platform))
        """The annotations for the descriptor of `root`."""

    def stored(self) -> Documents:
        """Return the records of the index and the manifests: those of the images in order, then the attestations."""
        attestations = (blobs[0] for blobs in self.attestations if blobs)
        manifests = tuple(map(self._stored_manifest, (*self.manifests, *attestations)))
        if self.index is None:
            return Documents(manifests=manifests)
        index = parse_manifest(self.documents[self.index])
        assert isinstance(index, ImageIndex), "`_index` wrote it"
        return Documents(indexes=(index.stored_as(self.index, manifests),), manifests=manifests)

    def _stored_manifest(self, blob: Descriptor) -> StoredManifest:
        manifest = parse_manifest(self.documents[blob])
        assert isinstance(manifest, Manifest), "`_manifest` or `_attestation_blobs` wrote it"
        return manifest.stored_as(blob)

    def _manifest(self, image: Image) -> Descriptor:
        config = replace(image.config, media_type=types.OCI_CONFIG if self._is_oci else types.DOCKER_CONFIG)
        annotations = {
            layer: {"buildkit/rewritten-timestamp": str(time_s)} for layer, time_s in image.rewritten.items()
        }
        fields: Json = {
            "config": descriptor(config),
            "layers": [
                layer_entry(layer, is_oci=self._is_oci) | omit_empty(annotations=annotations.get(layer))
                for layer in image.layers
            ],
            **omit_empty(annotations=self._output.annotated("manifest", format_platform(image.platform))),
        }
        return self._document(types.OCI_MANIFEST if self._is_oci else types.DOCKER_MANIFEST, fields)

    def _attestation_blobs(self, image: Image, manifest: Descriptor) -> tuple[Descriptor, ...]:
        subjects = {package_url(name, image.platform): manifest.digest for name in self._output.names}
        statements = {
            self._add(IN_TOTO, attestation.statement(subjects or {"_": manifest.digest})): attestation
            for attestation in image.attestations
        }
        fields: Json = {}
        if self._output.as_artifact:
            config = self._add("application/vnd.oci.empty.v1+json", b"{}")
            fields = {
                "artifactType": "application/vnd.docker.attestation.manifest.v1+json",
                "subject": descriptor(manifest),
            }
        else:
            rootfs = {"type": "layers", "diff_ids": [blob.digest for blob in statements]}
            config = self._add(types.OCI_CONFIG, msgspec.json.encode({**_UNKNOWN, "config": {}, "rootfs": rootfs}))
        fields["config"] = descriptor(config)
        fields["layers"] = [
            entry(blob, annotations={PREDICATE_TYPE: attestation.predicate_type})
            for blob, attestation in statements.items()
        ]
        return (self._document(types.OCI_MANIFEST, fields), config, *statements)

    def _index(self) -> Descriptor:
        entries = []
        attested = []
        for image, manifest, blobs in zip(self.images, self.manifests, self.attestations, strict=True):
            annotations = self._output.annotated("manifest-descriptor", format_platform(image.platform))
            entries.append(entry(manifest, annotations=annotations, platform=platform_json(image.platform)))
            if blobs:
                annotations = {ATTESTATION_OF: manifest.digest, ATTESTATION: "attestation-manifest"}
                attested.append(entry(blobs[0], annotations=annotations, platform=_UNKNOWN))
        fields = omit_empty(manifests=entries + attested, annotations=self._output.annotated("index"))
        return self._document(types.OCI_INDEX if self._is_oci else types.DOCKER_MANIFEST_LIST, fields)

    def _document(self, media_type: str, fields: Json) -> Descriptor:
        return self._add(media_type, rendered(media_type, fields))

    def _add(self, media_type: str, body: bytes) -> Descriptor:
        blob = descriptor_of(body, media_type)
        self.documents[blob] = body
        return blob


def _check(images: Sequence[Image], output: Output, *, is_index: bool) -> None:
    platforms = {"", *(format_platform(image.platform) for image in images)}
    for annotation in output.annotations:
        if annotation.platform not in platforms:
            raise invalid(f"invalid annotation: no platform {annotation.platform} found in source")
        if annotation.place.startswith("index") and not is_index:
            raise invalid("index annotations not supported for single platform export")
    if output.oci_types is False and any(
        not attestation.is_default for image in images for attestation in image.attestations
    ):
        raise invalid('cannot export attestations with "oci-mediatypes=false"')
    if output.kind == "docker" and is_index:
        raise invalid("docker exporter does not currently support exporting manifest lists")


def rendered(media_type: str, fields: Json) -> bytes:
    """Return a manifest or an index."""
    return msgspec.json.format(msgspec.json.encode({"schemaVersion": 2, "mediaType": media_type, **fields}), indent=2)


def entry(blob: Descriptor, **fields: object) -> Json:
    """Return an OCI descriptor with further fields."""
    return descriptor(blob) | omit_empty(**fields)


def layer_entry(blob: Descriptor, *, is_oci: bool) -> Json:
    """Return a layer's descriptor with the media type of one format, wherever the layer came from."""
    return descriptor(replace(blob, media_type=(_OCI_LAYERS if is_oci else types.DOCKER_LAYERS)[codec_of(blob)]))


def platform_json(platform: Platform) -> Json:
    optional = {"os.version": platform.os_version, "os.features": platform.os_features, "variant": platform.variant}
    return {"architecture": platform.architecture, "os": platform.os, **omit_empty(**optional)}


def digest_set(digest: str) -> dict[str, str]:
    """Return `algorithm:hex` in the form of in-toto."""
    algorithm, _, digits = digest.partition(":")
    return {algorithm: digits}


def package_url(name: Reference, platform: Platform | None, kind: str = "docker") -> str:
    """Return the purl of an image: `pkg:docker/alpine@3?platform=linux%2Famd64`."""
    qualifiers = omit_empty(digest=name.digest, platform=platform and quote(format_platform(platform), safe=""))
    tag = name.tag or ("" if name.digest else "latest")
    query = "&".join(f"{key}={value}" for key, value in qualifiers.items())
    return f"pkg:{kind}/{quote(name.familiar_name)}{tag and '@'}{tag}{query and '?'}{query}"
