"""Creates an image's configuration with the layers of its build. Pure.

The frontend knows the history but not the layers: each entry that is not an `empty_layer` is one, in order. The times
are those of the layers, so that an image whose steps all came from the cache is the same image again. Source: moby
daemon/internal/builder-next/exporter/mobyexporter/writer.go.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import DiffID
from engine.builder.documents.cache_format import FIELD
from engine.clock import SECOND_NS
from engine.errors import Reason, Rejected
from engine.gocompat.rfc3339 import fixed_time_of

COMMENT = "buildkit.exporter.image.v0"


class Made(msgspec.Struct, frozen=True, kw_only=True):
    """A layer. created_at: ns, 0 for one of the base image."""

    diff_id: DiffID
    created_at: int = 0
    name: str = ""


class _Dated(msgspec.Struct):
    """The fields that this module reads."""

    created: str | None = None
    history: list[_Dated] | None = None


def with_layers(
    config: bytes,
    layers: Sequence[Made],
    epoch_s: int | None,
    base_config: bytes = b"",
    fields: Mapping[str, object] | None = None,
) -> bytes:
    """Return the configuration blob. epoch_s: SOURCE_DATE_EPOCH, the maximum of all times of this build. fields:
    additional top-level fields. Raises Rejected(INVALID) for a frontend's malformed configuration."""
    document: dict[str, Any] = _decoded(config)
    document.pop(FIELD, None)  # of the base image
    document |= fields or {}
    history = _history(document.get("history") or [], layers)
    if epoch_s is not None:
        _limit(history, _base_history(base_config), epoch_s)
    document["rootfs"] = {"type": "layers", "diff_ids": [layer.diff_id for layer in layers]}
    document["history"] = history
    times = [entry["created"] for entry in history if entry.get("created")]
    if not document.get("created"):
        document["created"] = times[-1] if times else None
    elif epoch_s is not None:
        document["created"] = min(document["created"], fixed_time_of(epoch_s * SECOND_NS))
    return msgspec.json.encode(document)


def _decoded(config: bytes) -> dict[str, Any]:
    try:
        bounded_json.decode_as(config, _Dated)
        return dict(msgspec.json.decode(config))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"invalid image configuration: {error}") from error


def _history(given: Sequence[dict[str, Any]], layers: Sequence[Made]) -> list[dict[str, Any]]:
    """Return the history with an entry for each layer and a time in each entry."""
    history = [dict(entry) for entry in given]
    filled = [entry for entry in history if not entry.get("empty_layer")]
    for entry in filled[len(layers) :]:
        entry["empty_layer"] = True
    for layer in layers[len(filled) :]:
        history.append({"created_by": layer.name or "created by buildkit", "comment": COMMENT})
    filled = [entry for entry in history if not entry.get("empty_layer")]
    for entry, layer in zip(filled, layers, strict=True):
        if not entry.get("created") and layer.created_at:
            entry["created"] = fixed_time_of(layer.created_at)
    _fill_times(history)
    return history


def _fill_times(history: Sequence[dict[str, Any]]) -> None:
    """An entry without a time gets that of the next layer, or else of the previous one."""
    first_without = next((number for number, entry in enumerate(history) if not entry.get("created")), len(history))
    behind = next((entry["created"] for entry in history[first_without:] if entry.get("created")), None)
    before = history[first_without - 1]["created"] if first_without else None
    created = behind or before
    for entry in history[first_without:]:
        created = entry.get("created") or created
        if created is not None:
            entry["created"] = created


def _base_history(base_config: bytes) -> Sequence[Any]:
    return _decoded(base_config).get("history") or [] if base_config else []


def _limit(history: Sequence[dict[str, Any]], base: Sequence[Any], epoch_s: int) -> None:
    """Times of the base image's own layers are not changed."""
    latest, same = fixed_time_of(epoch_s * SECOND_NS), True
    for number, entry in enumerate(history):
        same = same and number < len(base) and entry == base[number]
        if not same:
            entry["created"] = min(entry.get("created") or latest, latest)
