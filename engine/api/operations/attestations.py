"""The in-toto statements of an image (API 1.55). Only images that were built here have any: a pull leaves them out."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from engine.aggregates.image import ImageState
from engine.aggregates.values.ids import Digest
from engine.api.context import ApiContext

PREDICATE_TYPE = "in-toto.io/predicate-type"


class _Layer(msgspec.Struct, frozen=True, rename="camel"):
    media_type: str
    digest: str
    size: int
    annotations: dict[str, str] = {}


class _Manifest(msgspec.Struct, frozen=True):
    layers: tuple[_Layer, ...]


async def statements(context: ApiContext, state: ImageState, types: Collection[str], *, bodies: bool) -> list[object]:
    """Return `AttestationStatement`s. types: the wanted predicate types, or none for all. Raises PortError."""
    index, blobs = context.views.images.main_index(state), context.ports.blobs
    index = index or next(reversed([*state.indexes]), index)  # only one platform has the name
    if not index or not state.indexes[index].attestations:
        return []
    manifest = msgspec.json.decode(await blobs.read(state.indexes[index].attestations[0].digest), type=_Manifest)
    found: list[object] = []
    for layer in manifest.layers:
        predicate = layer.annotations.get(PREDICATE_TYPE)
        if predicate and (not types or predicate in types):
            body = {"Statement": msgspec.Raw(await blobs.read(Digest(layer.digest)))} if bodies else {}
            found.append({"Descriptor": layer, "PredicateType": predicate, **body})
    return found
