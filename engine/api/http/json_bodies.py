"""Decodes JSON bodies to typed values, as tolerantly as Go's decoder.

Go ignores the case of keys, ignores unknown keys, and takes `null` for a zero value (docker-py sends many). msgspec
does only the second. Therefore a body is first decoded to plain values, then matched with the fields of the requested
Struct, and converted. Error messages are moby's (daemon/server/httputils/httputils.go ReadJSON).
"""

from functools import partial
from itertools import islice, repeat
from typing import Any

import msgspec
import trio

from engine.aggregates.values.sizes import TEXTS_BYTES_MAX, check_texts
from engine.api.http.ignored_fields import unknown_fields
from engine.api.http.request import EngineRequest
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import json_matching, regexp

JSON = "application/json"
DEPTH_MAX = 64
"""The maximum nesting. No body of the API needs more than ten levels; Go allows 10,000, but our decoders fail
earlier."""
ENTRIES_MAX = 16_384
"""The most entries of one array or object. Rules work on each entry on the event loop."""
_UNLIMITED_FIELDS = frozenset({"args", "cmd", "command", "entrypoint", "exposedports", "portbindings", "ports"})
"""Arguments, and ranges of ports, which clients count out. Only the size of the body limits them."""
_LARGE_FIELDS = _UNLIMITED_FIELDS | {"binds", "env"}
"""The fields whose texts may have more than 1 MiB together, since a program or the number of mounts can need that."""
EOF = "got EOF while reading request body"
"""The message for a missing body. dockerd has another one when a container is created."""
TOO_DEEP = "invalid JSON: exceeded max depth"
_LOOKING_FOR = {"object keys must be strings": "object key string", "invalid character": "value"}
_INLINE_BYTES_MAX = 64 << 10
"""A thread decodes longer bodies: one of a million values takes a second."""
_decoding = trio.CapacityLimiter(1)


async def decode_body[T](
    request: EngineRequest,
    body_type: type[T],
    *,
    required: bool = True,
    eof: str = EOF,
    peek: bool = False,
    existing: bool = False,
) -> T:
    """Decode a request's JSON body.

    Args:
        request: The request, whose body is read to the end. Fields that the type lacks go into its `ignored_fields`.
        body_type: A Struct or a list.
        required: If False, a missing body means `body_type()`.
        eof: The error message for a missing body.
        peek: Leave the body, and the report of ignored fields, for the route.
        existing: The body describes an object that already exists in Docker, so its settings may have any size.

    Raises:
        Rejected: The content type is not JSON, or the body is missing, malformed or of the wrong type.
        RequestEntityTooLarge: The body is larger than 4 MiB.
    """
    content_type = request.headers.get("Content-Type", "")
    if content_type or _has_body(request):
        check_content_type(content_type)
    body = await (request.body.peek() if peek else request.body)
    ignored_fields = None if peek else request.ignored_fields
    if not body.strip():
        if required:
            raise Rejected(Reason.INVALID, f"invalid JSON: {eof}")
        return body_type()
    check_content_type(content_type)  # with HTTP/2, no header announces a body
    decode = partial(decode_json, body, body_type, ignored_fields, existing=existing)
    return await trio.to_thread.run_sync(decode, limiter=_decoding) if len(body) > _INLINE_BYTES_MAX else decode()


def decode_json[T](
    body: bytes, body_type: type[T], ignored_fields: list[str] | None = None, *, existing: bool = False
) -> T:
    """Decode one document, and add its unknown fields to a list. Raises Rejected(INVALID) `invalid JSON: ...`."""
    try:
        document = json_matching.parse(body)
    except RecursionError as error:
        raise Rejected(Reason.INVALID, TOO_DEEP) from error
    except msgspec.DecodeError as error:
        if "trailing characters" in str(error):
            raise Rejected(Reason.INVALID, "unexpected content after JSON") from error
        raise Rejected(Reason.INVALID, f"invalid JSON: {_as_go_error(str(error), body)}") from error
    _check_bounds(document, DEPTH_MAX)
    if len(body) > TEXTS_BYTES_MAX and not existing:
        _check_sizes(document)
    if b"\\u0000" in body:
        _check_zero_bytes(document)
    if ignored_fields is not None:
        ignored_fields += islice(unknown_fields(document, body_type), ENTRIES_MAX)
    try:
        return json_matching.convert(document, body_type)
    except msgspec.ValidationError as error:
        raise Rejected(Reason.INVALID, f"invalid JSON: {error}") from error


def _as_go_error(message: str, body: bytes) -> str:
    """Translate the most common errors of syntax, which name a position."""
    match = regexp.fullmatch(r"JSON is malformed: (.*) \(byte (\d+)\)", message)
    if match is None or match[1] not in _LOOKING_FOR:
        return message
    character = body[int(match[2]) :][:1].decode(errors="replace")
    return f"invalid character {character!r} looking for beginning of {_LOOKING_FOR[match[1]]}"


def _check_bounds(value: Any, depth: int, field: str = "") -> None:
    """Refuse numbers beyond 64 bits, which Go refuses and the log cannot store, excessive nesting, and long lists."""
    if depth == 0:
        raise Rejected(Reason.INVALID, TOO_DEEP)
    if not isinstance(value, dict | list):
        if isinstance(value, int) and not -(2**63) <= value < 2**63:
            message = f"invalid JSON: json: cannot unmarshal number {value} into Go value of type int64"
            raise Rejected(Reason.INVALID, message)
        return
    if len(value) > ENTRIES_MAX and field.lower() not in _UNLIMITED_FIELDS:
        raise Rejected(Reason.INVALID, f"invalid JSON: {field[:64] or 'an array'} has more than {ENTRIES_MAX} entries")
    for name, inner in value.items() if isinstance(value, dict) else zip(repeat(""), value):
        _check_bounds(inner, depth - 1, name)


def _check_sizes(value: Any, field: str = "") -> None:
    """Refuse a list or a map of texts, such as `Labels` or `ExtraHosts`, that is too large to keep in memory."""
    if not isinstance(value, dict | list):
        return
    entries = list(value.items() if isinstance(value, dict) else zip(repeat(field), value))
    if field and field.lower() not in _LARGE_FIELDS and all(isinstance(inner, str | None) for _, inner in entries):
        keys = value if isinstance(value, dict) else ()
        check_texts(f"the field {field[:64]} is", [*keys, *(inner or "" for _, inner in entries)])
    for name, inner in entries:
        _check_sizes(inner, name)


def _check_zero_bytes(value: Any) -> None:
    """Refuse zero bytes: in a path, name, argument or variable, the kernel would ignore everything after one."""
    if isinstance(value, str) and "\0" in value:
        raise Rejected(Reason.INVALID, "invalid JSON: a string contains a zero byte: invalid argument")
    if isinstance(value, dict):
        value = [*value.keys(), *value.values()]
    if isinstance(value, list):
        for inner in value:
            _check_zero_bytes(inner)


def check_content_type(content_type: str) -> None:
    if not content_type:
        raise Rejected(Reason.INVALID, "malformed Content-Type header (): mime: no media type")
    if not is_json(content_type):
        raise Rejected(Reason.INVALID, f"unsupported Content-Type header ({content_type}): must be '{JSON}'")


def is_json(content_type: str) -> bool:
    return content_type.partition(";")[0].strip().lower() == JSON


def _has_body(request: EngineRequest) -> bool:
    length = request.headers.get("Content-Length", "")
    return "Transfer-Encoding" in request.headers or bool(regexp.fullmatch(r"0*[1-9][0-9]*", length))
