"""Finds the images in an archive that has been split into files.

Reads `index.json` (OCI layout) and `manifest.json` (Docker). If both exist, the images come from the OCI index, because
it has the manifests' digests, and `manifest.json` adds names. Raises Rejected(INVALID) for inconsistent archives.
"""

import posixpath
from collections.abc import Sequence
from typing import Any

import msgspec

from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import DiffID, Digest
from engine.aggregates.values.image.descriptor import DOCKER_CONFIG, INDEXES, OCI_CONFIG, Descriptor
from engine.aggregates.values.image.manifest import (
    ATTESTATION,
    ENTRIES_MAX,
    ImageIndex,
    IndexEntry,
    Manifest,
    check_layer_types,
    choose,
    is_layer,
    parse_image_config,
    parse_manifest,
)
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import parse as parse_reference
from engine.aggregates.values.image.target import StoredManifest
from engine.drivers.linux.storage.tar.decompress import codec_by_magic
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching

_JSON_BYTES_MAX = 8 << 20
_LINKS_MAX = 16
_WORK, _WORK_PER_MEMBER, _WORK_PER_STEP = 32 << 20, 32 << 10, 1 << 10
"""The limits on the work, in bytes of JSON. Documents can name each other any number of times."""
_ATTESTATIONS_MAX = 128
_OTHER_BLOBS_MAX = 4096
_NAMES_PER_IMAGE_MAX, _NAMES_MAX = 4096, 50_000
"""A name counts once for each image that gets it."""
_NAME = "io.containerd.image.name"
_REF_NAME = "org.opencontainers.image.ref.name"
_LAYER_KINDS = {"gzip": ".gzip", "zstd": ".zstd"}


class FoundLayer(msgspec.Struct, frozen=True, kw_only=True):
    """A layer's blob in an archive, or None if the archive leaves it out, and the DiffID that its image expects."""

    diff_id: DiffID
    blob: Descriptor | None


class FoundImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image in an archive.

    Attributes:
        manifest_body: b"" if the archive has no manifest for it.
        references: The image's canonical names, with tags.
        index: The index that the references stand for, if the image is part of one.
        attachments: See `LoadedImage`.
    """

    config: Descriptor
    layers: tuple[FoundLayer, ...]
    manifest_body: bytes = b""
    manifest_media_type: str = ""
    references: tuple[str, ...] = ()
    index: Descriptor | None = None
    attachments: tuple[StoredManifest, ...] = ()


class Archive:
    """The members of the archive, by name (links resolved) and by digest."""

    def __init__(self, members: Sequence[dict[str, Any]]) -> None:
        self._members = {posixpath.normpath(member["name"]).lstrip("/"): member for member in members}
        self._by_digest = {member["digest"]: member for member in members if "digest" in member}
        self._work_left = _WORK + _WORK_PER_MEMBER * len(self._by_digest)

    def spend(self, size: int = 0) -> None:
        """Count a step that reads so many bytes. Raises Rejected(INVALID) after too many."""
        self._work_left -= _WORK_PER_STEP + size
        if self._work_left < 0:
            raise _invalid("invalid archive: its manifests repeat each other too often")

    def member(self, name: str) -> dict[str, object] | None:
        """Return the regular file with this name, or None. Old archives share layers by links."""
        name = posixpath.normpath(name).lstrip("/")
        for _ in range(_LINKS_MAX):
            member = self._members.get(name)
            if member is None or "link" not in member:
                return member
            base = "" if member["hard"] else posixpath.dirname(name)
            name = posixpath.normpath(posixpath.join(base, member["link"])).lstrip("/")
        return None

    def blob(self, digest: str) -> dict[str, Any] | None:
        """Return the file with this content, or None. A name in `blobs/` proves nothing."""
        return self._by_digest.get(digest)

    def has(self, digest: str) -> bool:
        return digest in self._by_digest

    def with_true_size(self, descriptor: Descriptor) -> Descriptor:
        member = self._by_digest.get(descriptor.digest)
        return descriptor if member is None else msgspec.structs.replace(descriptor, size=member["size"])

    def file_of(self, digest: str) -> str:
        member = self._by_digest.get(digest)
        if member is None:
            raise _invalid(f"content {digest} is not in the archive")
        return str(member["file"])

    def read(self, member: dict[str, Any]) -> bytes:
        if member["size"] > _JSON_BYTES_MAX:
            raise _invalid(f"{member['name']} is too large")
        self.spend(member["size"])
        with open(member["file"], "rb") as file:
            return file.read()


def find_images(archive: Archive, platforms: Sequence[Platform] = ()) -> tuple[FoundImage, ...]:
    """Return the images in the archive's order, once for each index that contains them.

    Of an index, take the images of `platforms`, or else all.
    """
    docker = archive.member("manifest.json")
    layout = archive.member("index.json")
    named = _docker_images(archive, archive.read(docker)) if docker is not None else ()
    has_layout = layout is not None and archive.member("oci-layout") is not None
    if not has_layout and docker is None:
        raise _invalid("invalid archive: does not contain a manifest.json")
    images = _layout_images(archive, archive.read(layout), platforms) if layout is not None and has_layout else ()
    if not images:  # Docker 25 leaves an image without tags out of index.json.
        if not named:
            raise _invalid("invalid archive: it contains no image")
        return named
    # manifest.json names only a configuration, which several indexes can share, so it only adds names.
    in_layout = {reference for image in images for reference in image.references}
    references = {
        image.config.digest: [reference for reference in image.references if reference not in in_layout]
        for image in named
    }
    _check_names([len(image.references) + len(references.get(image.config.digest, ())) for image in images])
    return tuple(
        msgspec.structs.replace(
            image, references=tuple(dict.fromkeys((*image.references, *references.get(image.config.digest, ()))))
        )
        for image in images
    )


def _layout_images(archive: Archive, body: bytes, platforms: Sequence[Platform]) -> tuple[FoundImage, ...]:
    index = parse_manifest(body)
    if not isinstance(index, ImageIndex):
        raise _invalid("index.json is not an image index")
    index = _without_artifacts(archive, index)
    names: dict[tuple[Descriptor, Descriptor | None], list[str]] = {}  # by manifest and index
    images: dict[Descriptor, list[Descriptor]] = {}
    indexes: dict[Descriptor, Descriptor | None] = {}
    for entry in index.entries:
        if ATTESTATION in entry.annotations:
            continue
        if entry.descriptor not in images:
            images[entry.descriptor] = _images_of(archive, entry, platforms)
            indexes[entry.descriptor] = _true_index(archive, entry.descriptor)
        inner = indexes[entry.descriptor]
        entry_names = _names(entry)
        for chosen in images[entry.descriptor]:
            archive.spend()
            names.setdefault((chosen, inner), []).extend(entry_names)
    chosen_in: dict[Descriptor | None, set[Digest]] = {}
    for manifest, inner in names:
        chosen_in.setdefault(inner, set()).add(manifest.digest)
    found = []
    for (manifest, inner), references in names.items():
        image = _image_by_manifest(archive, manifest, tuple(dict.fromkeys(references)), inner)
        if inner is not None and inner in chosen_in:
            attachments = _attachments(archive, inner, chosen_in.pop(inner), has_all_platforms=not platforms)
            image = msgspec.structs.replace(image, attachments=attachments)
        found.append(image)
    return tuple(found)


def _true_index(archive: Archive, stated: Descriptor) -> Descriptor | None:
    """Return an index's descriptor by its content, because all names of the index share it. None for a manifest."""
    index = _parsed(archive, stated) if stated.media_type in INDEXES else None
    if index is None:
        return None
    return msgspec.structs.replace(archive.with_true_size(stated), media_type=index.media_type)


def _attachments(
    archive: Archive, index: Descriptor, images: set[Digest], *, has_all_platforms: bool
) -> tuple[StoredManifest, ...]:
    """Return the complete manifests of an index besides its `images`. For some platforms, only their attestations."""
    inner = _parsed(archive, index)
    attachments: dict[Digest, StoredManifest] = {}
    for entry in inner.entries if isinstance(inner, ImageIndex) else ():
        digest = entry.descriptor.digest
        if digest in images or not (has_all_platforms or entry.subject in images):
            continue
        if blobs := _blobs_of(archive, entry):
            if entry.subject is not None and len(blobs) > _ATTESTATIONS_MAX:
                raise _invalid(f"{digest} has too many attestations")
            manifest = _parsed(archive, entry.descriptor)
            assert isinstance(manifest, Manifest), "it has blobs"
            attachments[digest] = manifest.stored_as(archive.with_true_size(entry.descriptor))
    if sum(len(manifest.blobs) for manifest in attachments.values()) > _OTHER_BLOBS_MAX:
        raise _invalid(f"the index {index.digest} has more than {_OTHER_BLOBS_MAX} blobs besides those of its images")
    return tuple(
        manifest
        for manifest in attachments.values()
        if manifest.blobs == tuple(map(archive.with_true_size, manifest.blobs))
    )


def _parsed(archive: Archive, descriptor: Descriptor) -> Manifest | ImageIndex | None:
    member = archive.blob(descriptor.digest)
    return None if member is None else parse_manifest(archive.read(member), descriptor.media_type)


def _images_of(archive: Archive, entry: IndexEntry, platforms: Sequence[Platform]) -> list[Descriptor]:
    """Return the manifests of an index entry: the entry itself, or those of an inner index that exist and match."""
    member = archive.blob(entry.descriptor.digest)
    if member is None:
        raise _invalid(f"content {entry.descriptor.digest} is not in the archive")
    if entry.descriptor.media_type not in INDEXES:
        return [entry.descriptor]
    inner = parse_manifest(archive.read(member), entry.descriptor.media_type)
    if not isinstance(inner, ImageIndex):
        raise _invalid(f"{entry.descriptor.digest} is not an image index")
    if len(inner.entries) > ENTRIES_MAX:
        raise _invalid(f"the index {entry.descriptor.digest} has more than {ENTRIES_MAX} entries")
    present = tuple(image for image in inner.entries if _is_linux_image(archive, image))
    if platforms:
        available = msgspec.structs.replace(inner, entries=present)
        return [choose(available, platform).descriptor for platform in platforms]
    if not present:
        raise _invalid(f"no image of the index {entry.descriptor.digest} is in the archive")
    return [image.descriptor for image in present]


def _is_linux_image(archive: Archive, entry: IndexEntry) -> bool:
    """Return whether an entry is a complete image for Linux. An index may also list artifacts and other systems."""
    if ATTESTATION in entry.annotations or (entry.platform is not None and entry.platform.normalized.os != "linux"):
        return False
    return bool(_blobs_of(archive, entry)) and not _is_artifact(archive, entry)


def _is_artifact(archive: Archive, entry: IndexEntry) -> bool:
    """Return whether an entry is a manifest, but of no image. cosign's have the configuration of an image."""
    manifest = _parsed(archive, entry.descriptor)
    if not isinstance(manifest, Manifest):
        return False
    has_only_other_blobs = bool(manifest.layers) and not any(map(is_layer, manifest.layers))
    return has_only_other_blobs or manifest.config.media_type not in (DOCKER_CONFIG, OCI_CONFIG)


def _without_artifacts(archive: Archive, index: ImageIndex) -> ImageIndex:
    """Leave out the signatures and SBOMs that accompany images. One that has a name, or is alone, stays an error."""
    entries = tuple(entry for entry in index.entries if _names(entry) or not _is_artifact(archive, entry))
    return msgspec.structs.replace(index, entries=entries or index.entries)


def _blobs_of(archive: Archive, entry: IndexEntry) -> tuple[Descriptor, ...]:
    """Return the blobs of a manifest, or none if one is missing. An index can be saved with only some of its images."""
    manifest = _parsed(archive, entry.descriptor)
    blobs = (manifest.config, *manifest.layers) if isinstance(manifest, Manifest) else ()
    return blobs if all(archive.has(blob.digest) for blob in blobs) else ()


def _image_by_manifest(
    archive: Archive, descriptor: Descriptor, references: tuple[str, ...], index: Descriptor | None
) -> FoundImage:
    member = archive.blob(descriptor.digest)
    body = archive.read(member) if member is not None else b""
    manifest = parse_manifest(body, descriptor.media_type)
    if not isinstance(manifest, Manifest):
        raise _invalid(f"{descriptor.digest} is not an image manifest")
    config, *blobs = (archive.with_true_size(blob) for blob in (manifest.config, *manifest.layers))
    # A manifest with a false size could not be pushed, so the engine writes its own in its place.
    is_true = config == manifest.config and blobs == list(manifest.layers)
    diff_ids = _diff_ids(archive, manifest.config.digest)
    if len(diff_ids) != len(manifest.layers):
        raise _invalid(f"{descriptor.digest} has {len(manifest.layers)} layers, its config has {len(diff_ids)}")
    check_layer_types(manifest)
    return FoundImage(
        config=config,
        layers=tuple(
            FoundLayer(diff_id=diff_id, blob=blob if archive.has(blob.digest) else None)
            for diff_id, blob in zip(diff_ids, blobs, strict=True)
        ),
        manifest_body=body if is_true else b"",
        manifest_media_type=manifest.media_type,
        references=references,
        index=index,
    )


def _docker_images(archive: Archive, body: bytes) -> tuple[FoundImage, ...]:
    try:
        objects = bounded_json.decode_as(body, list[dict[str, object]])
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise _invalid(f"invalid manifest.json: {error}") from error
    entries = [json_matching.match_keys(fields, "Config", "RepoTags", "Layers") for fields in objects]
    _check_names([len(_list(entry, "RepoTags")) for entry in entries])
    return tuple(_docker_image(archive, entry) for entry in entries)


def _check_names(counts: Sequence[int]) -> None:
    """Reject an archive with too many names, given their number for each image."""
    if max(counts, default=0) > _NAMES_PER_IMAGE_MAX or sum(counts) > _NAMES_MAX:
        raise _invalid(f"invalid archive: more than {_NAMES_PER_IMAGE_MAX} names for an image, or {_NAMES_MAX} in all")


def _list(entry: dict[str, Any], field: str) -> list[str]:
    try:
        return msgspec.convert(entry.get(field) or [], list[str])
    except msgspec.ValidationError as error:
        raise _invalid(f"invalid manifest.json: {field}: {error}") from error


def _docker_image(archive: Archive, entry: dict[str, Any]) -> FoundImage:
    config = _named(archive, entry.get("Config"))
    layers = [archive.member(path) for path in _list(entry, "Layers")]
    diff_ids = _diff_ids(archive, config["digest"])
    if len(diff_ids) != len(layers):
        raise _invalid(f"invalid manifest, layers length mismatch: expected {len(diff_ids)}, got {len(layers)}")
    return FoundImage(
        config=Descriptor(media_type=DOCKER_CONFIG, digest=config["digest"], size=config["size"]),
        layers=tuple(
            FoundLayer(diff_id=diff_id, blob=_layer_descriptor(layer) if layer else None)
            for diff_id, layer in zip(diff_ids, layers, strict=True)
        ),
        references=tuple(str(parse_reference(text).with_default_tag()) for text in _list(entry, "RepoTags") if text),
    )


def _layer_descriptor(member: dict[str, Any]) -> Descriptor:
    suffix = _LAYER_KINDS.get(codec_by_magic(bytes.fromhex(member["magic"])), "")
    media_type = "application/vnd.docker.image.rootfs.diff.tar" + suffix
    return Descriptor(media_type=media_type, digest=member["digest"], size=member["size"])


def _named(archive: Archive, name: object) -> dict[str, Any]:
    member = archive.member(name) if isinstance(name, str) else None
    if member is None:
        raise _invalid(f"invalid archive: {name} is listed in manifest.json but is missing")
    return member


def _diff_ids(archive: Archive, digest: Digest) -> tuple[DiffID, ...]:
    with open(archive.file_of(digest), "rb") as file:
        body = file.read(_JSON_BYTES_MAX)
    archive.spend(len(body))
    return parse_image_config(body).diff_ids


def _names(entry: IndexEntry) -> list[str]:
    """Return the canonical references of an entry. A ref.name with only a tag is not a name."""
    full = entry.annotations.get(_NAME) or ""
    if not full:
        short = entry.annotations.get(_REF_NAME, "")
        full = short if "/" in short or ":" in short else ""
    if not full:
        return []
    try:
        reference = parse_reference(full)
    except Rejected:
        return []  # annotations can contain any text
    return [] if reference.digest else [str(reference.with_default_tag())]


def _invalid(message: str) -> Rejected:
    return Rejected(Reason.INVALID, message)
