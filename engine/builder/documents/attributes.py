"""The attributes that outputs and caches can have, so that no other one is ignored without a word.

The lists have BuildKit's attributes, those that its clients add, and the engine's own.
"""

from collections.abc import Iterable, Iterator

from engine.builder.documents import s3_options
from engine.builder.documents.outputs import FILES, Exporter, invalid, is_annotation, one_of

_COMPRESSION = "compression compression-level force-compression"
_OF_IMAGES = frozenset(
    f"""{_COMPRESSION} attestation-inline buildinfo-attrs context danging-name-empty-only dangling-name-prefix dest name
    name-canonical oci-artifact oci-mediatypes prefer-image-digest prefer-nondist-layers push push-by-digest
    registry.insecure rewrite-timestamp source-date-epoch store tar unpack""".split()
)
"""`danging` is BuildKit's spelling."""
_OF_FILES = frozenset("attestation-prefix dest mode name platform-split source-date-epoch src".split())
_OF_ALL_CACHES = frozenset(f"{_COMPRESSION} cache-mounts ignore-error image-manifest mode oci-mediatypes".split())
_OF_CACHES = {
    "gha": "ghtoken repository scope timeout token url url_v2 version".split(),
    "inline": [],
    "local": "dest digest reset src tag".split(),
    "registry": "ref registry.insecure".split(),
    "s3": s3_options.ATTRIBUTES,
}
_NAME_LENGTH_MAX = 64


def check_file_output(output: Exporter) -> None:
    """Raise Rejected(INVALID) if a `local` or `tar` output has an unknown attribute, which may be meant to limit it.

    Its `mode` is the client's business, but a client before buildx 0.35 passes any value on. The request does not say
    whether the client is one that can delete files.
    """
    if output.type in FILES:
        one_of(output.attributes.get("mode", "").strip().lower() or "copy", ("copy", "delete"), "output mode")
        for name in _others(output, _OF_FILES | _OF_IMAGES):
            raise invalid(f'unknown attribute "{name}" of the output type={output.type}')


def ignored_attributes(outputs: Iterable[Exporter], caches: Iterable[Exporter]) -> Iterator[str]:
    """Yield a warning for each attribute that has no effect. It never has the value, which may be a secret."""
    for output in outputs:
        for name in _others(output, _OF_FILES if output.type in FILES else _OF_IMAGES):
            kind = "image" if output.type == "moby" else output.type  # buildx renames it
            yield f'The attribute "{name}" has no effect on an output with type={kind}'
    for cache in caches:
        if cache.type in _OF_CACHES:
            for name in _others(cache, _OF_ALL_CACHES.union(_OF_CACHES[cache.type])):
                yield f'The attribute "{name}" has no effect on a cache with type={cache.type}'


def _others(exporter: Exporter, known: frozenset[str]) -> list[str]:
    # buildx gives the annotations of `--annotation` to all outputs.
    return [name[:_NAME_LENGTH_MAX] for name in exporter.attributes if name not in known and not is_annotation(name)]
