"""Reads JSON as Go's decoder does: keys in any case, and `null` as a zero value. Pure.

Every document that dockerd reads with encoding/json goes through this module, because a key that only dockerd
recognises is a setting that is silently lost. tests/architecture/rules/test_json_readers.py enforces that.
"""

import functools
import types
import typing
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Union

import msgspec
import msgspec.inspect

from engine.lib.gocompat.unicode import without_lone_surrogates

_STRING_OR_LIST = frozenset({"Cmd", "Entrypoint", "CapAdd", "CapDrop"})
"""Fields for which Go's strslice also accepts a plain string."""


class Field(NamedTuple):
    """A field of a Struct, with its name in JSON."""

    name: str
    type: Any


def parse(document: bytes | str) -> Any:
    """Decode JSON to plain values. Invalid UTF-8 and lone surrogates become U+FFFD.

    Raises msgspec.DecodeError or RecursionError.
    """
    text = document if isinstance(document, str) else document.decode(errors="replace")
    return msgspec.json.decode(without_lone_surrogates(text))


def decode[T](document: bytes | str, target_type: type[T]) -> T:
    """Decode JSON to a type. Raises msgspec.DecodeError or RecursionError."""
    return convert(parse(document), target_type)


def convert[T](value: Any, target_type: type[T]) -> T:
    """Convert plain values to a type. Raises msgspec.ValidationError."""
    return msgspec.convert(fold(value, target_type), target_type)


def match_keys(value: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return an object in which each key that matches one of `names` has that spelling.

    This is for objects that are passed on, or whose values have several forms: other keys and inner objects stay as
    they are. Of two spellings the last one counts, unless it is `null`.
    """
    spellings = {folded_key(name): name for name in names}
    matched: dict[str, Any] = {}
    for key, inner in value.items():
        name = spellings.get(folded_key(key), key)
        if inner is not None or name not in matched:
            matched[name] = inner
    return matched


def folded_key(key: str) -> str:
    """Return a form of a key that is equal for all spellings that Go matches."""
    return key.lower().replace("ſ", "s")  # Go also folds the long s


def fold(value: Any, target_type: Any) -> Any:
    """Rename keys to the fields of `target_type`, and remove unknown keys from Structs that do not forbid them.

    A field that is `null` is removed too. In a list or a map, `null` becomes the zero value of the items' type.
    """
    if value is None:
        return _zero_value(target_type)
    if isinstance(value, dict):
        if struct := struct_type(target_type):
            return _fold_struct(value, struct)
        if inner_type := item_type(target_type):
            return {key: fold(inner, inner_type) for key, inner in value.items()}
    elif isinstance(value, list) and (inner_type := item_type(target_type)):
        if length := _fixed_length(target_type):  # Go fills or cuts an array.
            value = [*value, *[None] * length][:length]
        return [fold(inner, inner_type) for inner in value]
    return value


@functools.cache
def _zero_value(annotation: Any) -> Any:
    """Return "", 0, False, () or {} for a type that does not allow None; else None. Callers must not change it."""
    match msgspec.inspect.type_info(annotation):
        case msgspec.inspect.StrType():
            return ""
        case msgspec.inspect.IntType() | msgspec.inspect.FloatType():
            return 0
        case msgspec.inspect.BoolType():
            return False
        case msgspec.inspect.ListType() | msgspec.inspect.VarTupleType():
            return ()
        case msgspec.inspect.DictType() | msgspec.inspect.StructType():
            return {}
    return None


def _fold_struct(value: dict[str, Any], struct: type[msgspec.Struct]) -> dict[str, Any]:
    folded: dict[str, Any] = {}
    for key, inner in value.items():
        field = struct_field(struct, key)
        if field is None and struct.__struct_config__.forbid_unknown_fields:
            folded[key] = inner
        if field is None or inner is None:
            continue
        if field.name in _STRING_OR_LIST and isinstance(inner, str):
            inner = [inner]
        folded[field.name] = fold(inner, field.type)
    return folded


def struct_type(annotation: Any) -> type[msgspec.Struct] | None:
    """Return the Struct that an annotation names, also if it is optional."""
    annotation = _without_none(annotation)
    return annotation if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct) else None


def item_type(annotation: Any) -> Any:
    """Return the type of the items of a list or tuple, or of the values of a mapping; else None."""
    annotation = _without_none(annotation)
    if typing.get_origin(annotation) in (Mapping, dict):
        return typing.get_args(annotation)[1]
    return typing.get_args(annotation)[0] if typing.get_origin(annotation) in (tuple, list, Sequence) else None


def _fixed_length(annotation: Any) -> int:
    """Return the length of a tuple such as `tuple[int, int]`; 0 for a sequence of any length."""
    annotation = _without_none(annotation)
    arguments = typing.get_args(annotation)
    return len(arguments) if typing.get_origin(annotation) is tuple and ... not in arguments else 0


def struct_field(struct: type[msgspec.Struct], key: str) -> Field | None:
    """Return the field that a key of a JSON object sets."""
    fields = _fields(struct)
    return fields.get(key) or fields.get(folded_key(str(key)))  # YAML has keys of other types


@functools.cache
def _fields(struct: type[msgspec.Struct]) -> dict[str, Field]:
    """Return the fields by their names in JSON, and by these names in lower case."""
    hints = typing.get_type_hints(struct)
    exact = {field.encode_name: Field(field.encode_name, hints[field.name]) for field in msgspec.structs.fields(struct)}
    return {name.lower(): field for name, field in exact.items()} | exact


def _without_none(annotation: Any) -> Any:
    if typing.get_origin(annotation) in (Union, types.UnionType):
        members = [part for part in typing.get_args(annotation) if part is not type(None)]
        return members[0] if len(members) == 1 else annotation
    return annotation
