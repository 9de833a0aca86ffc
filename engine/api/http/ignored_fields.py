"""Finds the fields of a request's body that are accepted and not applied, and words the warning about them. Pure.

A field is lost in one of two ways: the body's type does not have it (`unknown_fields`), or a route clears it, for
example because the client's API version is older than the field (`cleared_fields`). Both follow the type, so a new
field needs no entry here. Go clients send every field, so one with a zero value does not count.
"""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec

from engine.lib.gocompat.json_matching import item_type, struct_field, struct_type

NAMES_MAX = 20
NAME_LENGTH_MAX = 100
_NO_SETTINGS = frozenset({
    "NetworkID", "EndpointID", "Gateway", "IPAddress", "IPPrefixLen", "IPv6Gateway", "GlobalIPv6Address",
    "GlobalIPv6PrefixLen", "DNSNames", "CheckDuplicate",
})  # fmt: skip
"""Fields that ask for nothing: the state of an endpoint, which Compose and the tools that recreate a container send
back, and a check that is always made."""


def unknown_fields(document: Any, body_type: Any, prefix: str = "") -> Iterator[str]:
    """Yield the paths, such as `HostConfig.CpuCount`, of the values in decoded JSON for which a type has no field."""
    if isinstance(document, dict) and (struct := struct_type(body_type)):
        for key, value in document.items():
            if field := struct_field(struct, key):
                yield from unknown_fields(value, field.type, f"{prefix}{field.name}.")
            elif _is_set(value) and key not in _NO_SETTINGS:
                yield prefix + key
    elif isinstance(document, dict | list) and (inner_type := item_type(body_type)):
        for value in document.values() if isinstance(document, dict) else document:
            yield from unknown_fields(value, inner_type, prefix)


def cleared_fields(requested: object, applied: object, prefix: str = "") -> Iterator[str]:
    """Yield the paths of the fields that are set in a Struct, and no longer in a converted copy of it."""
    if requested is applied:
        return
    if isinstance(requested, msgspec.Struct) and isinstance(applied, msgspec.Struct):
        for attribute, name in zip(applied.__struct_fields__, applied.__struct_encode_fields__, strict=True):
            before = getattr(requested, attribute)
            after = getattr(applied, attribute)
            if after:
                yield from cleared_fields(before, after, f"{prefix}{name}.")
            elif before and _is_set(msgspec.to_builtins(before)):
                yield prefix + name
    elif isinstance(requested, Mapping) and isinstance(applied, Mapping):
        for key, value in applied.items():
            yield from cleared_fields(requested.get(key), value, prefix)
    elif isinstance(requested, tuple) and isinstance(applied, tuple):
        for before, after in zip(requested, applied, strict=False):
            yield from cleared_fields(before, after, prefix)


def _is_set(value: Any) -> bool:
    if isinstance(value, dict):  # A key such as `80/tcp` is data, whatever its value.
        return any(not key.isidentifier() or _is_set(inner) for key, inner in value.items())
    if isinstance(value, list | tuple):
        return any(map(_is_set, value))
    return bool(value)


def warning_about(paths: Iterable[str]) -> str:
    """Return one short line of ASCII without values, which may be secrets."""
    distinct = list(dict.fromkeys(paths))
    names = ", ".join(json.dumps(path[:NAME_LENGTH_MAX])[1:-1] for path in distinct[:NAMES_MAX])
    if len(distinct) > NAMES_MAX:
        names += f" and {len(distinct) - NAMES_MAX} more"
    return f"{names}: not supported by this request or API version. Discarded."
