"""Creates responses in Docker's format."""

import msgspec
from quart import Response

from engine.lib.printable import printable_lines

JSON = "application/json"
_MESSAGE_FIELDS = frozenset({"Warning", "Warnings", "Error", "Errors", "error", "errorDetail", "message", "status"})


def json_response(value: object, status: int = 200) -> Response:
    """Return a typed value (or plain data) as Docker's JSON."""
    return Response(json_body(value), status, content_type=JSON)


def json_body(value: object) -> bytes:
    """Docker's JSON ends with a newline."""
    return msgspec.json.encode(with_printable_messages(value)) + b"\n"


def with_printable_messages(document: object) -> object:
    """Escape the control characters in the warnings, errors and status of a response or of a line of a stream.

    Only the fields at the top level are known to be messages. Deeper ones may be a user's data, such as labels.
    """
    if not isinstance(document, dict) or _MESSAGE_FIELDS.isdisjoint(document):
        return document
    return {name: _printable(value) if name in _MESSAGE_FIELDS else value for name, value in document.items()}


def _printable(value: object) -> object:
    match value:
        case str():
            return printable_lines(value)
        case list() | tuple():
            return [_printable(item) for item in value]
        case dict():
            return {name: _printable(item) for name, item in value.items()}
    return value


def empty(status: int = 204) -> Response:
    """Return a response without a body, and without headers that describe one."""
    response = Response(b"", status)
    response.headers.remove("Content-Type")
    if status in (204, 304):
        response.headers.remove("Content-Length")
    return response
