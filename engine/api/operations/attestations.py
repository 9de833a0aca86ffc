"""The in-toto statements of an image (API 1.55). Builds and loads bring them; a pull leaves them out."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TypeVar

import msgspec

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.ids import Digest
from engine.api.context import ApiContext
from engine.errors import Reason, Rejected

PREDICATE_TYPE = "in-toto.io/predicate-type"
STATEMENT_BYTES_MAX = 80 << 20
T = TypeVar("T")


class _Layer(msgspec.Struct, frozen=True, rename="camel"):
    media_type: str
    digest: str
    size: int
    annotations: dict[str, str] = {}


class _Manifest(msgspec.Struct, frozen=True):
    layers: tuple[_Layer, ...]


async def statements(
    context: ApiContext, state: ImageState, types: Collection[str], *, bodies: bool
) -> Sequence[object]:
    """Return `AttestationStatement`s. types: the wanted predicate types, or none for all. Raises DriverError,
    Rejected."""
    index, blobs = context.views.images.main_index(state), context.drivers.blobs
    index = index or next(reversed([*state.indexes]), index)  # only one platform has the name
    if not index or not state.indexes[index].attestations:
        return []
    manifest = _decoded(await blobs.read(state.indexes[index].attestations[0].digest), _Manifest)
    found: list[dict[str, object]] = []
    room = STATEMENT_BYTES_MAX
    for layer in manifest.layers:
        predicate = layer.annotations.get(PREDICATE_TYPE)
        if predicate and (not types or predicate in types):
            found.append({"Descriptor": layer, "PredicateType": predicate})
            if bodies:
                body = await blobs.read(Digest(layer.digest))
                if (room := room - len(body)) < 0:
                    raise Rejected(Reason.INVALID, "the statements are too large for one response: choose a type")
                found[-1]["Statement"] = _decoded(body, msgspec.Raw)
    return found


def _decoded(body: bytes, kind: type[T]) -> T:
    """An archive may have brought any bytes."""
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"the image has an invalid attestation: {error}") from error
