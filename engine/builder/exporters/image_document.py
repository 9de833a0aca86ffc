"""Creates an image's configuration with the layers of its build. Pure.

The frontend knows the history but not the layers: each entry that is not an `empty_layer` is one, in order. The times
are those of the layers, so that an image whose steps all came from the cache is the same image again. Source: moby
daemon/internal/builder-next/exporter/mobyexporter/writer.go.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.values import bounded_json
from engine.aggregates.values.ids import DiffID
from engine.aggregates.values.image.manifest import match_config_keys
from engine.builder.documents.cache_format import FIELD, OLD_FIELDS
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching
from engine.lib.gocompat.rfc3339 import fixed_time_of

COMMENT = "buildkit.exporter.image.v0"


class LayerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A layer for the history. `created_at` is a Unix time in ns; 0 for a layer of the base image."""

    diff_id: DiffID
    created_at: int = 0
    name: str = ""


class _Dated(msgspec.Struct):
    """The fields that this module reads."""

    created: str | None = None
    history: list[_Dated] | None = None


def with_layers(
    config: bytes,
    layers: Sequence[LayerInfo],
    epoch_s: int | None,
    base_config: bytes = b"",
    fields: Mapping[str, object] | None = None,
) -> bytes:
    """Return the configuration blob with the build's layers and times.

    Args:
        config: The frontend's configuration, as JSON.
        layers: The layers, lowest first.
        epoch_s: SOURCE_DATE_EPOCH, the maximum of all times of this build.
        base_config: The base image's configuration, whose times are not changed.
        fields: Additional top-level fields.

    Raises:
        Rejected: The frontend's configuration is malformed.
    """
    document: dict[str, Any] = _decoded(config)
    for name in ("os", "architecture"):
        if not document.get(name):
            raise Rejected(Reason.INVALID, f"invalid image config for export: missing {name}")
    for name in (FIELD, *OLD_FIELDS):  # of the base image
        document.pop(name, None)
    document |= fields or {}
    history = _history(document.get("history") or [], layers)
    if epoch_s is not None:
        _clamp_times(history, _base_history(base_config), epoch_s)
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
        document = bounded_json.decode(config)
        json_matching.convert(document, _Dated)
        return match_config_keys(document or {})
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"invalid image configuration: {error}") from error


def _history(entries: Sequence[dict[str, Any]], layers: Sequence[LayerInfo]) -> list[dict[str, Any]]:
    """Return the history with an entry for each layer and a time in each entry."""
    history = [dict(entry) for entry in entries]
    with_layer = [entry for entry in history if not entry.get("empty_layer")]
    for entry in with_layer[len(layers) :]:
        entry["empty_layer"] = True
    for layer in layers[len(with_layer) :]:
        history.append({"created_by": layer.name or "created by buildkit", "comment": COMMENT})
    with_layer = [entry for entry in history if not entry.get("empty_layer")]
    for entry, layer in zip(with_layer, layers, strict=True):
        if not entry.get("created") and layer.created_at:
            entry["created"] = fixed_time_of(layer.created_at)
    _fill_times(history)
    return history


def _fill_times(history: Sequence[dict[str, Any]]) -> None:
    # An entry without a time gets that of the next layer, or else of the previous one.
    first_undated = next((number for number, entry in enumerate(history) if not entry.get("created")), len(history))
    next_time = next((entry["created"] for entry in history[first_undated:] if entry.get("created")), None)
    previous_time = history[first_undated - 1]["created"] if first_undated else None
    created = next_time or previous_time
    for entry in history[first_undated:]:
        created = entry.get("created") or created
        if created is not None:
            entry["created"] = created


def _base_history(base_config: bytes) -> Sequence[Any]:
    return _decoded(base_config).get("history") or [] if base_config else []


def _clamp_times(history: Sequence[dict[str, Any]], base: Sequence[Any], epoch_s: int) -> None:
    # Times of the base image's own layers are not changed.
    latest = fixed_time_of(epoch_s * SECOND_NS)
    is_from_base = True
    for number, entry in enumerate(history):
        is_from_base = is_from_base and number < len(base) and entry == base[number]
        if not is_from_base:
            entry["created"] = min(entry.get("created") or latest, latest)
