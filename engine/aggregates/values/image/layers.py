"""ChainIDs of layers, computed from DiffIDs.

OCI image spec, config.md, "Layer ChainID": ChainID(L0) = DiffID(L0), ChainID(L0|...|Ln) =
SHA256(ChainID(L0|...|Ln-1) + " " + DiffID(Ln)).
"""

import hashlib
from collections.abc import Iterable

from engine.aggregates.values.ids import ChainID, DiffID

LAYERS_MAX = 499
"""The most layers of an image. An overlay takes 500 (Linux OVL_MAX_STACK); one is needed for the mount points."""
TOO_MANY_LAYERS = f"max depth exceeded: an image can have at most {LAYERS_MAX} layers"


def chain_id(parent: ChainID | None, diff_id: DiffID) -> ChainID:
    """Return the ChainID of a layer, which identifies the layer together with all layers below it.

    `parent` is the ChainID of the layer below. For the lowest layer, pass None.
    """
    if parent is None:
        return ChainID(diff_id)
    return ChainID("sha256:" + hashlib.sha256(f"{parent} {diff_id}".encode()).hexdigest())


def chain_ids(diff_ids: Iterable[DiffID]) -> tuple[ChainID, ...]:
    """Return the ChainID of each layer, lowest first."""
    chain: list[ChainID] = []
    for diff_id in diff_ids:
        chain.append(chain_id(chain[-1] if chain else None, diff_id))
    return tuple(chain)
