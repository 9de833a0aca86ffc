"""Matches decoded JSON with a Struct as Go's decoder does: keys in any case, and `null` as a missing key. Pure."""

from __future__ import annotations

import functools
import types
import typing
from collections.abc import Mapping
from typing import Any, Union

import msgspec

_STRING_OR_LIST = frozenset({"Cmd", "Entrypoint", "CapAdd", "CapDrop"})
"""Fields for which Go's strslice also accepts a plain string."""


def fold(value: Any, wanted: Any) -> Any:
    """Rename keys to the fields of `wanted`, and remove nulls from Structs."""
    wanted = _without_none(wanted)
    if isinstance(value, dict):
        if isinstance(wanted, type) and issubclass(wanted, msgspec.Struct):
            return _fold_struct(value, wanted)
        if typing.get_origin(wanted) in (Mapping, dict):
            item = typing.get_args(wanted)[1]
            return {key: fold(inner, item) for key, inner in value.items()}
    elif isinstance(value, list) and typing.get_origin(wanted) in (tuple, list):
        item = typing.get_args(wanted)[0]
        return [fold(inner, item) for inner in value]
    return value


def _fold_struct(value: dict[str, Any], wanted: type[msgspec.Struct]) -> dict[str, Any]:
    fields = _fields(wanted)
    folded: dict[str, Any] = {}
    for key, inner in value.items():
        field = fields.get(key) or fields.get(key.lower().replace("ſ", "s"))  # Go also folds the long s
        if field is None or inner is None:
            continue
        name, kind = field
        if name in _STRING_OR_LIST and isinstance(inner, str):
            inner = [inner]
        folded[name] = fold(inner, kind)
    return folded


@functools.cache
def _fields(wanted: type[msgspec.Struct]) -> dict[str, tuple[str, Any]]:
    """Return (encoded name, type) by encoded name and by lower-case name. Cached, because it depends only on the
    type."""
    hints = typing.get_type_hints(wanted)
    found: dict[str, tuple[str, Any]] = {}
    for field in msgspec.structs.fields(wanted):
        entry = (field.encode_name, hints[field.name])
        found[field.encode_name.lower()] = entry
    for field in msgspec.structs.fields(wanted):
        found[field.encode_name] = (field.encode_name, hints[field.name])
    return found


def _without_none(kind: Any) -> Any:
    if typing.get_origin(kind) in (Union, types.UnionType):
        rest = [part for part in typing.get_args(kind) if part is not type(None)]
        return rest[0] if len(rest) == 1 else kind
    return kind
