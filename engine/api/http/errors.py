"""Converts exceptions to Docker's responses. Only this module assigns status codes to errors.

`Rejected` and `DriverError` have messages for the client. Anything else is a bug: the client gets its message, as from
dockerd, and the traceback is logged.
"""

import logging
from contextlib import suppress
from http import HTTPStatus

import msgspec
from quart import Response
from werkzeug.exceptions import HTTPException, MethodNotAllowed, NotFound

from engine.api.http.responses import empty, json_response
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.gocompat.unicode import as_valid_utf8
from engine.lib.printable import printable_lines

log = logging.getLogger(__name__)
bugs = Bulkhead("a request")
"""Logs unexpected errors of requests. Clients can repeat them, so only the first of a cause has its traceback."""

STATUS_OF_REASON = {
    Reason.INVALID: 400,
    Reason.UNAUTHORIZED: 401,
    Reason.FORBIDDEN: 403,
    Reason.NOT_FOUND: 404,
    Reason.CONFLICT: 409,
    Reason.NOT_MODIFIED: 304,
    Reason.NOT_IMPLEMENTED: 501,
    Reason.UNAVAILABLE: 503,
    Reason.SYSTEM: 500,
}
STATUS_OF_ERROR_KIND = {
    ErrorKind.SYSTEM: 500,
    ErrorKind.INVALID: 400,
    ErrorKind.NOT_FOUND: 404,
    ErrorKind.CONFLICT: 409,
    ErrorKind.FORBIDDEN: 403,
    ErrorKind.UNAUTHORIZED: 401,
    ErrorKind.UNAVAILABLE: 503,
    ErrorKind.NOT_IMPLEMENTED: 501,
    ErrorKind.DISK_FULL: 500,  # Docker's clients do not know 507
}

HIDDEN_REASON = "this socket does not show the reason"
PAGE_NOT_FOUND = "page not found"
TOO_MANY_CONNECTIONS = "this client has too many connections"
TOO_MUCH_MEMORY = "the total size of this client's requests in progress is too large"


def status_and_message(error: BaseException) -> tuple[int, str]:
    """Return status and message for an error. Clients print the message, so its control characters are escaped."""
    status, message = _status_and_raw_message(error)
    with suppress(UnicodeEncodeError):  # A lone surrogate that stands for no byte is escaped below.
        message = as_valid_utf8(message)
    return status, printable_lines(message)


def _status_and_raw_message(error: BaseException) -> tuple[int, str]:
    match unwrap(error):
        case Rejected() as rejected:
            return STATUS_OF_REASON[rejected.reason], rejected.message
        case DriverError() as driver_error:
            return STATUS_OF_ERROR_KIND[driver_error.kind], driver_error.message
        case NotFound() | MethodNotAllowed():  # Docker's clients do not distinguish them
            return 404, PAGE_NOT_FOUND
        case HTTPException() as http_error:
            return http_error.code or 500, http_error.description or http_error.name
        case bug:
            return 500, str(bug) or type(bug).__name__


async def render(error: Exception) -> Response:
    """Return the response for an exception from a route. Bugs are logged only here."""
    status, message = status_and_message(error)
    if status == 304:
        return empty(304)
    if is_bug(error):
        bugs.report(error)
    return json_response({"message": message}, status)


def encode_error_response(status: int, message: str) -> bytes:
    """Return an HTTP/1.1 response for a connection that is refused before a request reaches the application."""
    body = msgspec.json.encode({"message": printable_lines(message)}) + b"\n"
    head = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nContent-Type: application/json\r\n"
    return f"{head}Content-Length: {len(body)}\r\nConnection: close\r\n\r\n".encode() + body


def is_bug(error: BaseException) -> bool:
    return not isinstance(unwrap(error), Rejected | DriverError | HTTPException)


def unwrap(error: BaseException) -> BaseException:
    """Return the only exception in a group, because nurseries wrap the exceptions of their tasks."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    return error


def log_interruption(error: Exception) -> None:
    """Log that a response was interrupted. The client only sees that the connection was closed."""
    if is_bug(error):
        bugs.report(error)
    else:
        log.warning("a response was interrupted: %s", status_and_message(error)[1])
