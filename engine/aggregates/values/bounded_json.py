"""Decodes JSON from images and registries, with a limit on the number of values. Pure.

A limit on bytes is not enough: `{},` has three bytes, and takes a hundred once it is decoded.
"""

from typing import Any

import msgspec

VALUES_MAX = 250_000
"""The most values in a document. Real ones have a few thousand; an image that exposes every port has 200,000."""


def count_values(body: bytes) -> int:
    """Return an upper bound of the number of values in a JSON document, without decoding it.

    It counts commas and opening brackets, including those inside strings. An empty object, `{}`, adds nothing.
    """
    return 1 + body.count(b",") + body.count(b"[") + body.count(b"{") - body.count(b"{}")


def decode(body: bytes) -> Any:
    """Decode a JSON document to plain dicts, lists and scalars.

    Raises msgspec.DecodeError if the document is malformed, or if it may have more than `VALUES_MAX` values.
    """
    return decode_as(body, object)


def decode_as[T](body: bytes, kind: type[T], values_max: int = VALUES_MAX) -> T:
    """Decode a JSON document to the type `kind`, after checking that it has at most `values_max` values.

    Raises:
        msgspec.DecodeError: `count_values` exceeds the limit. Other errors are those of `msgspec.json.decode`.
    """
    if count_values(body) > values_max:
        raise msgspec.DecodeError(f"the document has more than {values_max} values")
    return msgspec.json.decode(body, type=kind)
