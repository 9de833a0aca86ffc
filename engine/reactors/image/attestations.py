"""The in-toto statements of an image. Builds and loads bring them; a pull leaves them out."""

from __future__ import annotations

from collections.abc import Collection
from typing import TypeVar

import msgspec

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.ids import Digest
from engine.drivers.interfaces.storage import BlobStore
from engine.lib.errors import Reason, Rejected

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


async def read_statements(
    blobs: BlobStore, state: ImageState, index: Digest, predicate_types: Collection[str], *, with_bodies: bool
) -> list[dict[str, object]]:
    """Return an image's `AttestationStatement`s of the given predicate types, or all if none is given.

    Only those in `index` count, because any other index that lists the image can state anything about it.

    Raises:
        Rejected: A statement is invalid, or they are too large together.
        DriverError: A blob cannot be read.
    """
    if index not in state.indexes or not state.indexes[index].attestations:
        return []
    manifest = _decode(await blobs.read(state.indexes[index].attestations[0].digest), _Manifest)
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
            statement["Statement"] = _decode(body, msgspec.Raw)
        statements.append(statement)
    return statements


def _decode(body: bytes, kind: type[T]) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:  # an archive may bring any bytes
        raise Rejected(Reason.INVALID, f"the image has an invalid attestation: {error}") from error
