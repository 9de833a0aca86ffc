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


def fold(value: Any, target_type: Any) -> Any:
    """Rename keys to the fields of `wanted`, and remove nulls from Structs."""
    target_type = _without_none(target_type)
    if isinstance(value, dict):
        if isinstance(target_type, type) and issubclass(target_type, msgspec.Struct):
            return _fold_struct(value, target_type)
        if typing.get_origin(target_type) in (Mapping, dict):
            item = typing.get_args(target_type)[1]
            return {key: fold(inner, item) for key, inner in value.items()}
    elif isinstance(value, list) and typing.get_origin(target_type) in (tuple, list):
        item = typing.get_args(target_type)[0]
        return [fold(inner, item) for inner in value]
    return value


def _fold_struct(value: dict[str, Any], target_type: type[msgspec.Struct]) -> dict[str, Any]:
    fields = _fields(target_type)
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
def _fields(target_type: type[msgspec.Struct]) -> dict[str, tuple[str, Any]]:
    """Return the encoded name and the type of each field, by its encoded name and by its lower-case name."""
    hints = typing.get_type_hints(target_type)
    fields: dict[str, tuple[str, Any]] = {}
    for field in msgspec.structs.fields(target_type):
        entry = (field.encode_name, hints[field.name])
        fields[field.encode_name.lower()] = entry
    for field in msgspec.structs.fields(target_type):
        fields[field.encode_name] = (field.encode_name, hints[field.name])
    return fields


def _without_none(annotation: Any) -> Any:
    if typing.get_origin(annotation) in (Union, types.UnionType):
        members = [part for part in typing.get_args(annotation) if part is not type(None)]
        return members[0] if len(members) == 1 else annotation
    return annotation
