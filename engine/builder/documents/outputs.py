"""What a client asks to be done with a build's result: the attributes of `--output`, `--cache-to` and `--attest`.

They are read before the build starts, so that a typing error costs no time. Source: moby/buildkit
exporter/containerimage/opts.go, exporter/local/fs.go, frontend/attestations/parse.go.
"""

import csv
from collections.abc import Collection, Mapping

import msgspec

from engine.aggregates.values.image.descriptor import Codec
from engine.aggregates.values.image.reference import Reference, parse
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

STORED, ARCHIVED, FILES = ("moby", "image"), ("oci", "docker"), ("local", "tar")
EPOCH_S_MAX = 9_000_000_000
"""Later times do not fit into 64 bits of nanoseconds."""
_ANNOTATION = regexp.compile(r"annotation(?:-([a-z-]+))?(?:\[([A-Za-z0-9_/-]+)\])?\.(\S+)")
_PLACES = ("manifest", "manifest-descriptor", "index", "index-descriptor")
_LEVELS_MAX = {"gzip": 9, "zstd": 22, "uncompressed": 22}
_TRUE, _FALSE = ("", "1", "t", "true"), ("0", "f", "false")


class Exporter(msgspec.Struct, frozen=True, kw_only=True):
    """An output, or the backend of a cache, as a client names it."""

    type: str = ""
    attributes: Mapping[str, str] = {}


class Annotation(msgspec.Struct, frozen=True, kw_only=True):
    """An annotation for an output.

    Attributes:
        place: `manifest`, `index`, or one of them with `-descriptor`.
        platform: The platform; "" for all.
    """

    place: str
    platform: str
    name: str
    value: str


class Output(msgspec.Struct, frozen=True, kw_only=True):
    """One `--output`.

    Attributes:
        number: The id by which the client knows it.
        as_tar: False for an OCI layout in a folder.
        oci_types: None if the client leaves the choice.
        as_artifact: Attestations name their image as `subject`.
        with_provenance: The default provenance is reason enough for an index.
        epoch_s: SOURCE_DATE_EPOCH.
        rewrite_times: The epoch also limits the times of files.
        split: Write a folder for each platform; None if the client leaves the choice.
        prefix: The prefix of the file names of attestations.
        folder: `src`, the folder whose contents a `local` or `tar` output gets; "" for all files.
    """

    kind: str
    number: int = 0
    names: tuple[Reference, ...] = ()
    push: bool = False
    by_digest: bool = False
    as_tar: bool = True
    oci_types: bool | None = None
    as_artifact: bool = False
    with_provenance: bool = False
    codec: Codec = Codec()
    epoch_s: int | None = None
    has_epoch: bool = False
    rewrite_times: bool = False
    split: bool | None = None
    prefix: str = ""
    folder: str = ""
    annotations: tuple[Annotation, ...] = ()

    def epoch(self, frontend_epoch_s: int | None) -> int | None:
        """Return SOURCE_DATE_EPOCH. The output's own attribute wins, also if it is empty."""
        return self.epoch_s if self.has_epoch else frontend_epoch_s

    def annotated(self, place: str, platform: str = "") -> dict[str, str]:
        """Return the annotations of one place; those for the platform win over those for all."""
        matching = [
            annotation
            for annotation in self.annotations
            if annotation.place == place and annotation.platform in ("", platform)
        ]
        return {
            annotation.name: annotation.value
            for annotation in sorted(matching, key=lambda annotation: (annotation.name, annotation.platform))
        }


class CacheOutput(msgspec.Struct, frozen=True, kw_only=True):
    """One `--cache-to`.

    Attributes:
        is_max_mode: `mode=max`, with the files of all stages.
        is_optional: `ignore-error`.
        has_mounts: `cache-mounts`, with the cache mounts of the steps.
    """

    backend: Exporter
    is_max_mode: bool
    is_optional: bool
    has_mounts: bool
    codec: Codec


def output_of(exporter: Exporter, number: int) -> Output:
    """Parse the attributes of an `--output`. Raises Rejected(INVALID)."""
    attributes = exporter.attributes
    if exporter.type not in (*STORED, *ARCHIVED, *FILES):
        raise invalid(f'exporter "{exporter.type}" could not be found')
    names = [parse(text) for text in attributes.get("name", "").split(",") if text]
    push = bool(flag(attributes, "push"))
    by_digest = bool(flag(attributes, "push-by-digest"))
    if any(name.digest for name in names):
        raise invalid("refusing to create a tag with a digest reference")
    if by_digest and (tagged := [name for name in names if name.tag]):
        raise invalid(f"can't push tagged ref {tagged[0]} by digest")
    if exporter.type in FILES and attributes.get("src") == "":
        raise invalid("empty value for src; omit it to export the entire filesystem")
    inline = flag(attributes, "attestation-inline")
    oci_types = flag(attributes, "oci-mediatypes")
    return Output(
        kind=exporter.type,
        number=number,
        names=tuple(dict.fromkeys(name if by_digest else name.with_default_tag() for name in names)),
        push=push,
        by_digest=by_digest,
        as_tar=flag(attributes, "tar") is not False,
        oci_types=True if push and oci_types is None else oci_types,  # BuildKit's default since 0.31
        as_artifact=bool(flag(attributes, "oci-artifact")),
        with_provenance=push if inline is None else inline,
        codec=_codec(attributes),
        epoch_s=epoch_of(attributes.get("source-date-epoch", "")),
        has_epoch="source-date-epoch" in attributes,
        rewrite_times=bool(flag(attributes, "rewrite-timestamp")),
        split=flag(attributes, "platform-split"),
        prefix=attributes.get("attestation-prefix", ""),
        folder=attributes.get("src", ""),
        annotations=annotations_of(attributes),
    )


def cache_output_of(exporter: Exporter) -> CacheOutput:
    """Parse the attributes of a `--cache-to`. Raises Rejected(INVALID)."""
    attributes = exporter.attributes
    return CacheOutput(
        backend=exporter,
        is_max_mode=one_of(attributes.get("mode") or "min", ("min", "max"), "cache export mode") == "max",
        is_optional=bool(flag(attributes, "ignore-error")),
        has_mounts=bool(flag(attributes, "cache-mounts")),
        codec=_codec(attributes),
    )


def attestations_of(options: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the parameters of `sbom` and `provenance` in a frontend's options. Raises Rejected(INVALID)."""
    parameters = {}
    for name, text in options.items():
        kind = name.removeprefix("attest:").removeprefix("build-arg:BUILDKIT_ATTEST_")
        if kind != name:
            try:
                fields = [field.partition("=") for field in next(csv.reader([text]))]
            except csv.Error as error:
                raise invalid(f"failed to parse {kind}: {error}") from error
            kind = one_of(kind.lower(), ("sbom", "provenance"), "attestation type")
            parameters[kind] = {key: value for key, _, value in fields}
    return parameters


def annotations_of(attributes: Mapping[str, str]) -> tuple[Annotation, ...]:
    """Parse the attributes that are annotations. Raises Rejected(INVALID)."""
    return tuple(
        Annotation(
            place=one_of(match[1] or "manifest", _PLACES, "annotation type"),
            platform=match[2] or "",
            name=match[3],
            value=value,
        )
        for key, value in attributes.items()
        if (match := _ANNOTATION.fullmatch(key))
    )


def is_annotation(attribute: str) -> bool:
    return _ANNOTATION.fullmatch(attribute) is not None


def epoch_of(text: str) -> int | None:
    """Return Unix seconds, None for "". Raises Rejected(INVALID)."""
    return _number(text, "source-date-epoch", EPOCH_S_MAX)


def flag(attributes: Mapping[str, str], name: str) -> bool | None:
    """Return None for a missing attribute, and True for one without a value. Raises Rejected(INVALID)."""
    if name not in attributes:
        return None
    if attributes[name].lower() not in (*_TRUE, *_FALSE):
        raise invalid(f"non-bool value specified for {name}")
    return attributes[name].lower() in _TRUE


def one_of(text: str, choices: Collection[str], what: str) -> str:
    """Return the text if it is known, else raise Rejected(INVALID)."""
    if text not in choices:
        raise invalid(f'unsupported {what} "{text}": use {" or ".join(choices)}')
    return text


def invalid(message: str) -> Rejected:
    return Rejected(Reason.INVALID, message)


def _codec(attributes: Mapping[str, str]) -> Codec:
    name = one_of(attributes.get("compression", "gzip"), _LEVELS_MAX, "compression type")
    level = _number(attributes.get("compression-level", ""), "compression-level", _LEVELS_MAX[name])
    return Codec(name=name, level=level, is_forced=bool(flag(attributes, "force-compression")))


def _number(text: str, name: str, highest: int) -> int | None:
    if text and not (regexp.fullmatch(r"[0-9]{1,12}", text) and int(text) <= highest):
        raise invalid(f"invalid {name}: {text} is not a number from 0 to {highest}")
    return int(text) if text else None
