"""Creates responses in Docker's format."""

import msgspec
from quart import Response

JSON = "application/json"


def json_response(value: object, status: int = 200) -> Response:
    """Return a typed value (or plain data) as Docker's JSON."""
    return Response(json_body(value), status, content_type=JSON)


def json_body(value: object) -> bytes:
    """Docker's JSON ends with a newline."""
    return msgspec.json.encode(value) + b"\n"


def empty(status: int = 204) -> Response:
    """Return a response without a body, and without headers that describe one."""
    response = Response(b"", status)
    response.headers.remove("Content-Type")
    if status in (204, 304):
        response.headers.remove("Content-Length")
    return response
