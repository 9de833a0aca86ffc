"""Parsers for manifests, indexes and image configurations from a registry or an archive.

Reads both formats (OCI and Docker schema 2) into the same values, and chooses the manifest of a platform. Drivers
verify the digests before. Schema 1 is refused, as in moby since v28.

Sources: OCI image-spec manifest.md, image-index.md, config.md; distribution manifest schema 2.
"""

import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from engine.aggregates.values import bounded_json
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.ids import SHA256_DIGEST, DiffID, Digest
from engine.aggregates.values.image.descriptor import (
    DOCKER_CONFIG,
    DOCKER_LAYER,
    DOCKER_LAYER_GZIP,
    DOCKER_LAYER_ZSTD,
    DOCKER_MANIFEST,
    INDEXES,
    MANIFESTS,
    OCI_CONFIG,
    OCI_INDEX,
    OCI_LAYER,
    OCI_LAYER_GZIP,
    OCI_LAYER_ZSTD,
    OCI_MANIFEST,
    SCHEMA1,
    Descriptor,
)
from engine.aggregates.values.image.platform import Platform, entry_rank, fallbacks
from engine.aggregates.values.image.target import Entry, StoredIndex, StoredManifest
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching, regexp

CONFIG_BYTES_MAX = 8 << 20
MANIFEST_BYTES_MAX = 4 << 20
"""Larger manifests are refused (distribution's own limit)."""

ENTRIES_MAX = 1024
"""The most entries that an index in an archive may have, and that the log records besides those of local images."""
HISTORY_MAX = 50_000
INT64_MAX = 2**63 - 1

ATTESTATION_OF = "vnd.docker.reference.digest"
ATTESTATION = "vnd.docker.reference.type"
"""An index entry with this annotation describes another entry (provenance, SBOM) and is never run."""

_OCI_NAMES = {
    DOCKER_LAYER: OCI_LAYER,
    DOCKER_LAYER_GZIP: OCI_LAYER_GZIP,
    DOCKER_LAYER_ZSTD: OCI_LAYER_ZSTD,
}
_OCI_ONLY = frozenset({*_OCI_NAMES.values(), DOCKER_LAYER_ZSTD})

_LAYER_TYPE_PREFIXES = ("application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs.")
_MANIFEST_FIELDS = ("schemaVersion", "mediaType", "config", "layers", "manifests", "annotations")
_DESCRIPTOR_FIELDS = ("mediaType", "digest", "size", "platform", "annotations")
_CONFIG_FIELDS = (
    "architecture", "os", "os.version", "os.features", "variant", "created", "author", "docker_version", "rootfs",
    "history",
)  # fmt: skip

_RFC3339 = regexp.compile(
    r"(?P<seconds>\d{4}-\d{2}-\d{2}[Tt]\d{2}:\d{2}:\d{2})(?:\.(?P<fraction>\d{1,9}))?(?P<zone>[Zz]|[+-]\d{2}:\d{2})"
)


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed image manifest. It refers to the image's configuration and to its layers, lowest first."""

    media_type: str
    config: Descriptor
    layers: tuple[Descriptor, ...]
    annotations: Mapping[str, str] = {}

    def stored_as(self, blob: Descriptor) -> StoredManifest:
        """Return the `StoredManifest` that the event log records for this manifest.

        `blob` is the descriptor of the manifest's own bytes.
        """
        own = replace(blob, media_type=self.media_type)
        return StoredManifest(descriptor=own, config=self.config, layers=self.layers)


class IndexEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One image of an index. `platform` is None if the index names none."""

    descriptor: Descriptor
    platform: Platform | None = None
    annotations: Mapping[str, str] = {}

    @property
    def subject(self) -> Digest | None:
        """The digest of the image manifest that this entry describes, if the entry is an attestation such as an SBOM.

        It is "" for an attestation that names no valid digest, and None for an entry that is not an attestation.
        """
        if ATTESTATION not in self.annotations:
            return None
        subject = self.annotations.get(ATTESTATION_OF, "")
        return Digest(subject if SHA256_DIGEST.fullmatch(subject) else "")


class ImageIndex(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed image index (manifest list). It groups several images, usually one for each platform."""

    media_type: str
    entries: tuple[IndexEntry, ...]

    def stored_as(self, blob: Descriptor, manifests: Sequence[StoredManifest]) -> StoredIndex:
        """Return the `StoredIndex` to record for this index, given its blob and the manifests that are stored with it.

        A manifest in `manifests` gets an entry even if the index does not list it. That happens when the engine has
        written the manifest as a substitute for an incorrect one.
        """
        arriving = dict.fromkeys(manifest.descriptor.digest for manifest in manifests)
        entries = [
            Entry(digest=entry.descriptor.digest, platform=entry.platform, subject=entry.subject)
            for number, entry in enumerate(self.entries)
            if number < ENTRIES_MAX or entry.descriptor.digest in arriving
        ]
        listed = {entry.digest for entry in entries}
        entries += (Entry(digest=digest) for digest in arriving if digest not in listed)
        return StoredIndex(descriptor=replace(blob, media_type=self.media_type), entries=tuple(dict.fromkeys(entries)))


class _PlatformFields(msgspec.Struct, frozen=True, omit_defaults=True):
    """The platform of an OCI descriptor."""

    architecture: str | None = None
    os: str | None = None
    os_version: str | None = msgspec.field(default=None, name="os.version")
    os_features: list[str] | None = msgspec.field(default=None, name="os.features")
    variant: str | None = None


class _OptionalFields(msgspec.Struct, frozen=True, omit_defaults=True, rename="camel"):
    """The fields of an OCI descriptor that `Descriptor` lacks."""

    urls: list[str] | None = None
    annotations: dict[str, str] | None = None
    data: bytes | None = None
    platform: _PlatformFields | None = None
    artifact_type: str | None = None


class HistoryEntry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One step of a build. `created` is in RFC 3339, or "". A step with `empty_layer` has made no layer."""

    created: str = ""
    created_by: str = ""
    author: str = ""
    comment: str = ""
    empty_layer: bool = False


class ImageConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration blob of an image, whose digest is the image's id. `created` is in RFC 3339, or ""."""

    architecture: str
    os: str
    variant: str = ""
    os_version: str = ""
    created: str = ""
    author: str = ""
    docker_version: str = ""
    config: ContainerConfig = ContainerConfig()
    diff_ids: tuple[DiffID, ...] = ()
    history: tuple[HistoryEntry, ...] = ()

    @property
    def platform(self) -> Platform:
        return Platform(os=self.os, architecture=self.architecture, variant=self.variant)

    @property
    def created_at(self) -> int:
        """The image's creation time in ns since the epoch; 0 if `created` is missing, invalid or before 1970."""
        return _time_ns(self.created)


def parse_manifest(body: bytes, media_type: str = "") -> Manifest | ImageIndex:
    """Parse a manifest or an index.

    Args:
        body: The document.
        media_type: The server's Content-Type, used only if the body names no media type.

    Raises:
        Rejected: INVALID for schema 1, an unknown type or a malformed body.
    """
    if len(body) > MANIFEST_BYTES_MAX:
        raise Rejected(Reason.INVALID, f"manifest is larger than {MANIFEST_BYTES_MAX} bytes")
    document = _matched(_unambiguous_object(body, "manifest"), *_MANIFEST_FIELDS)
    kind = _kind(document, media_type)
    if kind in INDEXES:
        return ImageIndex(media_type=kind, entries=tuple(_entry(item) for item in _list(document, "manifests")))
    layers = tuple(_descriptor(item) for item in _list(document, "layers"))
    config = _descriptor(document.get("config"))
    return Manifest(media_type=kind, config=config, layers=layers, annotations=_strings(document.get("annotations")))


def index_entries(body: bytes) -> tuple[Mapping[str, object], ...]:
    """Parse the entries of an image index into OCI descriptors that can be sent to API clients.

    Optional fields such as `annotations` are kept. If one has a wrong type, that entry loses all its optional fields.
    Raises Rejected(INVALID).
    """
    return tuple(map(_well_typed_entry, _list(_matched(_json_object(body, "manifest"), "manifests"), "manifests")))


def _well_typed_entry(raw: object) -> Mapping[str, object]:
    """Drop the optional fields if one has a wrong type, for which a client would refuse the whole list of images."""
    required = descriptor(_descriptor(raw))
    try:
        optional: dict[str, object] = msgspec.to_builtins(json_matching.convert(raw, _OptionalFields))
    except msgspec.ValidationError:
        return required
    return required | optional


def choose(index: ImageIndex, platform: Platform) -> IndexEntry:
    """Return the entry for a platform: an exact match, or else a compatible variant. Raises Rejected(NOT_FOUND)."""
    runnable = [entry for entry in index.entries if ATTESTATION not in entry.annotations]

    def rank_of(entry: IndexEntry) -> int:
        return entry_rank(entry.platform, None, platform, is_only_entry=len(runnable) == 1)

    if (best := min(runnable, key=rank_of, default=None)) and rank_of(best) < len(fallbacks(platform)):
        return best
    raise Rejected(
        Reason.NOT_FOUND,
        f"no matching manifest for {platform} in the manifest list entries: "
        "no match for platform in manifest: not found",
    )


def render_manifest(config: Descriptor, layers: Sequence[Descriptor]) -> bytes:
    """Return a Docker schema 2 manifest for an image that came without one, with the same bytes as dockerd's."""
    return _render(DOCKER_MANIFEST, replace(config, media_type=DOCKER_CONFIG), layers)


def render_for_registry(config: Descriptor, layers: Sequence[Descriptor]) -> tuple[str, bytes]:
    """Build an image manifest that does not mix OCI and Docker media types, and return its media type and its body.

    The manifest has the OCI format if a layer has an OCI type or uses zstd, which Docker's format lacks. Otherwise it
    has Docker's format.
    """
    if not any(layer.media_type in _OCI_ONLY for layer in layers):
        return DOCKER_MANIFEST, render_manifest(config, layers)
    renamed = [replace(layer, media_type=_OCI_NAMES.get(layer.media_type, layer.media_type)) for layer in layers]
    return OCI_MANIFEST, _render(OCI_MANIFEST, replace(config, media_type=OCI_CONFIG), renamed)


def descriptor(blob: Descriptor) -> dict[str, object]:
    """Return the descriptor as OCI JSON."""
    return {"mediaType": blob.media_type, "size": blob.size, "digest": blob.digest}


def _render(media_type: str, config: Descriptor, layers: Sequence[Descriptor]) -> bytes:
    document = {
        "schemaVersion": 2,
        "mediaType": media_type,
        "config": descriptor(config),
        "layers": [descriptor(layer) for layer in layers],
    }
    return msgspec.json.format(msgspec.json.encode(document), indent=3)


def parse_image_config(body: bytes) -> ImageConfig:
    """Parse an image configuration. Raises Rejected(INVALID), also for the configuration of an artifact."""
    if len(body) > CONFIG_BYTES_MAX:
        raise Rejected(Reason.INVALID, f"invalid image configuration: it is larger than {CONFIG_BYTES_MAX} bytes")
    document = match_config_keys(_unambiguous_object(body, "image configuration"))
    # Some build tools name no system. moby takes the host's then (image.OperatingSystem).
    rootfs = document.get("rootfs")
    system = document.get("os") or "linux"
    if not isinstance(rootfs, dict) or not isinstance(system, str):
        raise Rejected(Reason.INVALID, "invalid image configuration: rootfs or os is missing")
    diff_ids = tuple(DiffID(_digest(item)) for item in _list(rootfs, "diff_ids"))
    history = document.get("history") or []
    if isinstance(history, list) and len(history) > HISTORY_MAX:
        raise Rejected(Reason.INVALID, f"invalid image configuration: its history has more than {HISTORY_MAX} entries")
    try:
        return ImageConfig(
            architecture=_text(document, "architecture"),
            os=system,
            variant=_text(document, "variant"),
            os_version=_text(document, "os.version"),
            created=_text(document, "created"),
            author=_text(document, "author"),
            docker_version=_text(document, "docker_version"),
            config=_container_config(document),
            diff_ids=diff_ids,
            history=json_matching.convert(history, tuple[HistoryEntry, ...]),
        )
    except (msgspec.ValidationError, TypeError, AttributeError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"invalid image configuration: {error}") from error


def match_config_keys(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a decoded image configuration whose keys have their usual spelling, except those of `config`."""
    matched = json_matching.match_keys(document, *_CONFIG_FIELDS)
    if isinstance(rootfs := matched.get("rootfs"), dict):
        matched["rootfs"] = json_matching.match_keys(rootfs, "type", "diff_ids")
    if isinstance(history := matched.get("history"), list):
        names = HistoryEntry.__struct_encode_fields__
        steps: list[object] = [{} if step is None else step for step in history]
        matched["history"] = [
            json_matching.match_keys(step, *names) if isinstance(step, dict) else step for step in steps
        ]
    return matched


def layer_history(config: ImageConfig) -> tuple[tuple[HistoryEntry, DiffID | None], ...]:
    """Return each step of the history with the layer that it made, oldest first.

    As in moby, the configuration must have a step for each layer, or no steps.
    """
    layers = iter(config.diff_ids)
    return tuple((step, None if step.empty_layer else next(layers, None)) for step in config.history)


def _kind(document: Mapping[str, object], media_type: str) -> str:
    """Return the media type: from the body, else from the server, else from the fields that are present."""
    if document.get("schemaVersion") == 1 or media_type in SCHEMA1:
        raise Rejected(
            Reason.INVALID,
            "support for Docker Image Format v1 and Docker Image manifest version 2, schema 1 has been removed: "
            "manifest schema 1 is not supported",
        )
    kind = _text(document, "mediaType") or media_type.partition(";")[0].strip()
    if kind not in MANIFESTS and kind not in INDEXES:
        kind = OCI_INDEX if "manifests" in document else OCI_MANIFEST if "layers" in document else kind
    if kind not in MANIFESTS and kind not in INDEXES:
        raise Rejected(Reason.INVALID, f"unsupported manifest media type: {kind or 'unknown'}")
    # Other implementations could read a body with both fields as the other type (CVE-2021-41190).
    if ("manifests" in document) == ("layers" in document):
        raise Rejected(Reason.INVALID, "ambiguous manifest: it must have either layers or manifests")
    if (kind in INDEXES) != ("manifests" in document):
        raise Rejected(Reason.INVALID, f"manifest's media type {kind} and its content do not agree")
    return kind


def is_layer(blob: Descriptor) -> bool:
    """Return whether a blob has the media type of a file system layer."""
    return blob.media_type.startswith(_LAYER_TYPE_PREFIXES)


def check_layer_types(manifest: Manifest) -> None:
    """Raise Rejected(INVALID) if a manifest lists a layer whose media type is not that of a file system layer.

    Docker would skip such a layer instead of unpacking it.
    """
    for layer in manifest.layers:
        if not is_layer(layer):
            raise Rejected(Reason.INVALID, f"unsupported media type {layer.media_type} of layer {layer.digest}")


def _matched(fields: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Give the keys of a manifest's object the spelling of `names`.

    Two spellings with different values are refused: Go merges them, and other readers see only one of them.
    """
    matched = json_matching.match_keys(fields, *names)
    if len(matched) < len(fields):
        for key, value in fields.items():
            (name,) = json_matching.match_keys({key: value}, *names)
            if matched[name] != value:
                raise Rejected(Reason.INVALID, f"ambiguous manifest: it has its field {name} in two spellings")
    return matched


def _container_config(document: Mapping[str, Any]) -> ContainerConfig:
    """Read the field `config` as Go does: names in any case, and later values on top of earlier ones."""
    config: dict[str, Any] = {}
    for name, raw in document.items():
        if json_matching.folded_key(name) == "config" and raw is not None:
            _check_numbers(raw)
            config |= json_matching.fold(_without_nulls(raw), ContainerConfig)
    if isinstance(config.get("Shell"), str):
        config["Shell"] = [config["Shell"]]  # Docker's strslice accepts a single string as a list of one.
    return msgspec.convert(config, type=ContainerConfig)


def _check_numbers(value: object) -> None:
    """Go's decoder refuses numbers beyond 64 bits, and the log cannot store them."""
    if isinstance(value, int) and not -(2**63) <= value <= INT64_MAX:
        raise msgspec.ValidationError(f"json: cannot unmarshal number {value} into Go value of type int64")
    if isinstance(value, dict | list):
        for inner in value.values() if isinstance(value, dict) else value:
            _check_numbers(inner)


def _without_nulls(raw: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in raw.items() if value is not None}


def _json_object(body: bytes, description: str) -> dict[str, Any]:
    try:
        document = bounded_json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"invalid {description}: {error}") from error
    if not isinstance(document, dict):
        raise Rejected(Reason.INVALID, f"invalid {description}: not a JSON object")
    return document


def _unambiguous_object(body: bytes, description: str) -> dict[str, Any]:
    document = _json_object(body, description)
    try:
        json.loads(body, object_pairs_hook=_check_repeated_fields)  # msgspec only shows the last value of a name.
    except (ValueError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"invalid {description}: {error}") from error
    return document


def _check_repeated_fields(fields: Sequence[tuple[str, object]]) -> dict[str, object]:
    """Raise ValueError for a name with two different values. Go merges them, so Docker would see another image."""
    values: dict[str, object] = {}
    for name, value in fields:
        if values.setdefault(name, value) != value:
            raise ValueError(f"the field {name[:100]!r} has two values")
    return values


def _text(document: Mapping[str, object], name: str) -> str:
    """Return a string field; "" if it is missing or null. Like Go's decoder, this refuses other types."""
    value = document.get(name)
    if value is not None and not isinstance(value, str):
        raise Rejected(Reason.INVALID, f"invalid image document: {name:.100} is not a string")
    return value or ""


def _list(document: Mapping[str, object], name: str) -> Sequence[Any]:
    value = document.get(name)
    if value is None:
        return ()
    if not isinstance(value, list):
        raise Rejected(Reason.INVALID, f"invalid manifest: {name} is not a list")
    return value


def _descriptor(raw: object) -> Descriptor:
    if not isinstance(raw, dict):
        raise Rejected(Reason.INVALID, "invalid manifest: a descriptor is missing")
    raw = _matched(raw, *_DESCRIPTOR_FIELDS)
    size = raw.get("size")
    if type(size) is not int or not 0 <= size <= INT64_MAX:
        raise Rejected(Reason.INVALID, "invalid manifest: a descriptor has no size")
    media_type = raw.get("mediaType")
    return Descriptor(
        media_type=media_type if isinstance(media_type, str) else "", digest=_digest(raw.get("digest")), size=size
    )


def _entry(raw: Any) -> IndexEntry:
    descriptor = _descriptor(raw)
    raw = _matched(raw, *_DESCRIPTOR_FIELDS)
    fields = _matched(raw["platform"], "os", "architecture", "variant") if isinstance(raw.get("platform"), dict) else {}
    platform = None
    if fields.get("architecture") and fields.get("os"):
        platform = Platform(
            os=_text(fields, "os"), architecture=_text(fields, "architecture"), variant=_text(fields, "variant")
        )
    return IndexEntry(descriptor=descriptor, platform=platform, annotations=_strings(raw.get("annotations")))


def _digest(raw: object) -> Digest:
    if isinstance(raw, dict | list):
        raise Rejected(Reason.INVALID, "invalid manifest: a digest is not a string")
    if not isinstance(raw, str) or not SHA256_DIGEST.fullmatch(raw):
        raise Rejected(Reason.INVALID, f"invalid manifest: unsupported digest {raw!r}")
    return Digest(raw)


def _time_ns(text: str) -> int:
    """Parse RFC 3339 with up to nine digits of fraction. Returns UTC ns, 0 if invalid."""
    match = _RFC3339.fullmatch(text)
    if match is None:
        return 0
    try:
        seconds = datetime.fromisoformat(match["seconds"] + match["zone"].upper().replace("Z", "+00:00")).timestamp()
    except ValueError:
        return 0
    time_ns = int(seconds) * 1_000_000_000 + int((match["fraction"] or "").ljust(9, "0")[:9])
    return min(max(time_ns, 0), INT64_MAX)


def _strings(raw: object) -> dict[str, str]:
    return {name: _text(raw, name) for name in raw} if isinstance(raw, dict) else {}
