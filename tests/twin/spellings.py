"""The ways in which clients spell a request, derived from the API's specification and from moby's types.

Go's decoder accepts far more than the specification describes, and clients in other languages rely on that.
"""

import copy
import json
from collections.abc import Iterator, Mapping
from itertools import pairwise
from pathlib import Path
from typing import Any

from tests.support.spec import DEFINITIONS, OPERATIONS, fields_of

Place = tuple[str | int, ...]
"""The keys and indexes that lead to a value in a body."""

MISSING = "<missing>"
"""As a spelling, leaves the key out."""
NOT_UTF8 = "a\udcffb"
"""Is sent as the bytes 61 ff 62."""
FILTER_NAMES = sorted({name for operation in OPERATIONS for name in operation.filters})
VERSION_PREFIXES = ("", "/", "/v{}", "/v{}.0", "/v0{}", "/v{}.", "/v{}/", "/v{}/.", "//v{}", "/V{}", "/v1", "/v", "/v2")
"""Beginnings of a path, with `{}` for a version."""
QUERY_VALUES = {
    "boolean": ("", "1", "True", "0", "no", "x"),
    "integer": ("", "1", "+1", "01", "-1", "1.0", "x"),
    "string": ("", NOT_UTF8),
    "array": ("", NOT_UTF8),
}
_EMPTY = {"string": "", "integer": 0, "number": 0, "boolean": False, "array": []}
_MOBY_TYPES = json.loads((Path(__file__).parents[1] / "unit/api/moby-fields.json").read_text())
_TYPE_NAMES = {
    "ContainerConfig": "container.Config",
    "HostConfig": "container.HostConfig",
    "Mount": "mount.Mount",
}


def spellings(schema: dict[str, Any], examples: Mapping[str, Any]) -> Iterator[tuple[Place, Any]]:
    """Yield every place in a body, with each way to spell a value there.

    Args:
        schema: The body's schema.
        examples: Valid values of fields by name. They supply the keys of maps, and the values to shorten.
    """

    def walk(schema: dict[str, Any], place: Place, example: Any) -> Iterator[tuple[Place, Any]]:
        fields = _fields(schema)
        schema = DEFINITIONS.get(schema.get("$ref", ""), schema)
        if place:
            yield from ((place, value) for value in _forms(schema.get("type", "object"), example))
        if "items" in schema:
            yield from walk(schema["items"], (*place, 0), example[0] if example else None)
        elif isinstance(schema.get("additionalProperties"), dict):
            key, value = next(iter((example or {"k": None}).items()))
            yield from ((place, {other: value}) for other in _other_keys(key) if value is not None)
            yield from walk(schema["additionalProperties"], (*place, key), value)
        for name, part in fields.items():
            yield from walk(part, (*place, name), (example or {}).get(name, examples.get(name)))

    return walk(schema, (), None)


def _fields(schema: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of an object, with those that only moby's type has."""
    moby_type = _MOBY_TYPES.get(_TYPE_NAMES.get(schema.get("$ref", "")), {})
    return {name: {} for name in moby_type} | fields_of(schema)


def _forms(kind: str, example: Any) -> Iterator[Any]:
    yield None
    yield _EMPTY.get(kind, {})
    if example is not None:
        yield MISSING
    if kind == "string":
        yield NOT_UTF8
    if kind == "array" and example:
        yield example[0]  # Some lists may be a single string.
    if isinstance(example, str) and example.isdigit():
        yield from (int(example), f"0{example}", f"{example}-{example}")


def _other_keys(key: str) -> Iterator[str]:
    yield from ("", NOT_UTF8)
    number, slash, protocol = key.partition("/")
    if number.isdigit() and slash:
        yield from (number, f"{number}/", f"{number}/{protocol.upper()}", f"0{key}", f"{number}-{key}")


def spelled(body: dict[str, Any], place: Place, value: Any, examples: Mapping[str, Any]) -> dict[str, Any]:
    """Return a body with a value at a place. Examples fill what is missing on the way there."""
    result = parent = copy.deepcopy(body)
    for key, following in pairwise(place):
        if isinstance(parent, dict) and parent.get(key) is None:
            parent[key] = copy.deepcopy(examples.get(key, [None] if following == 0 else {}))
        elif parent[key] is None:
            parent[key] = [None] if following == 0 else {}
        parent = parent[key]
    if value != MISSING:
        parent[place[-1]] = value
    elif isinstance(parent, list) or place[-1] in parent:
        del parent[place[-1]]
    return result


def name_forms(document: dict[str, Any]) -> dict[str, str]:
    """Return the ways to name an object of which a response has given this document, by a description of each."""
    fields = document.get("Spec", {}) | document | {"RepoTags": min(document.get("RepoTags", ()), default="")}
    given = {key: fields[key] for key in ("Id", "ID", "Name", "RepoTags") if fields.get(key)}
    forms = dict(given)
    for key, name in given.items():
        if key.lower() == "id":
            digits = name.removeprefix("sha256:")
            forms |= {"digits": digits, "short id": digits[:12], "upper-case id": digits.upper()}
            forms["short id with its algorithm"] = f"sha256:{digits[:12]}"
        else:
            bare = name.lstrip("/")
            forms |= {"bare": bare, "slash before": f"/{bare}", "slash after": f"{bare}/", "upper case": bare.upper()}
            forms |= {"escaped slash": f"%2F{bare}", "not UTF-8": f"{bare}%ff", "empty": ""}
            forms |= {"with registry": f"docker.io/library/{bare}"} if key == "RepoTags" else {}
    return forms


def without_empty_fields(value: Any) -> Any:
    """Return a document without the fields that have a zero value. A Go client cannot tell them from missing ones."""
    if isinstance(value, list):
        return [without_empty_fields(item) for item in value]
    if not isinstance(value, dict):
        return value or None
    items = {key: without_empty_fields(item) for key, item in value.items()}
    return {key: item for key, item in items.items() if item or not key[:1].isupper()} or None
