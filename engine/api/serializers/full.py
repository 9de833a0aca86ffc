"""Converts configuration values to Docker's JSON with all fields, including those with default values.

The log omits defaults, but `inspect` must not, because clients access the fields.
"""

import functools
from typing import Any

import msgspec


def full(value: Any) -> Any:
    """Convert a Struct to a dict by its JSON names, including nested Structs. Other values are unchanged."""
    if isinstance(value, msgspec.Struct):
        return {encoded: full(getattr(value, name)) for name, encoded in _names(type(value))}
    if isinstance(value, tuple):
        return [full(item) for item in value]
    if isinstance(value, dict):
        return {key: full(item) for key, item in value.items()}
    return value


def sparse(value: Any) -> Any:
    """Like `full`, but omit empty fields, as Go's `omitempty` does. A Struct without values becomes `{}`."""
    if isinstance(value, msgspec.Struct):
        fields = ((encoded, getattr(value, name)) for name, encoded in _names(type(value)))
        return {encoded: sparse(item) for encoded, item in fields if item or isinstance(item, msgspec.Struct)}
    return full(value)


@functools.cache
def _names(kind: type[msgspec.Struct]) -> tuple[tuple[str, str], ...]:
    """Return (attribute, JSON name) of every field. Cached, because it depends only on the type."""
    return tuple((field.name, field.encode_name) for field in msgspec.structs.fields(kind))
