"""Decodes JSON from images and registries, with a limit on the number of values. Pure.

A limit on bytes is not enough: `{},` has three bytes, and takes a hundred once it is decoded.
"""

from typing import Any

import msgspec

from engine.lib.gocompat import json_matching

VALUES_MAX = 250_000
"""The most values in a document. Real ones have a few thousand; an image that exposes every port has 200,000."""


def count_values(body: bytes) -> int:
    """Return an upper bound of the number of values in a JSON document, without decoding it.

    It counts commas and opening brackets, including those inside strings. An empty object, `{}`, adds nothing.
    """
    return 1 + body.count(b",") + body.count(b"[") + body.count(b"{") - body.count(b"{}")


def check_size(body: bytes, values_max: int = VALUES_MAX) -> None:
    """Raise msgspec.DecodeError if a document may have more than `values_max` values."""
    if count_values(body) > values_max:
        raise msgspec.DecodeError(f"the document has more than {values_max} values")


def decode(body: bytes) -> Any:
    """Decode a JSON document to plain dicts, lists and scalars.

    Raises msgspec.DecodeError if the document is malformed, or if it may have more than `VALUES_MAX` values.
    """
    check_size(body)
    return msgspec.json.decode(body)


def decode_as[T](body: bytes, kind: type[T]) -> T:
    """Decode a JSON document to the type `kind` as Go does, with keys in any case. For errors, see `decode`."""
    return json_matching.convert(decode(body), kind)
