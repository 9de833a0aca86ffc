"""Converts a registry's errors and broken connections to DriverError, with Docker's messages.

Sources: distribution spec, "Error codes"; moby daemon/internal/distribution/errors.go for messages; Go's net errors for
those of failed connections.
"""

import errno
import os
import socket
import ssl
from contextlib import suppress
from email.utils import parsedate_to_datetime

import httpx
import msgspec

from engine.aggregates.values.image.reference import Reference
from engine.drivers.registry.challenges import challenges
from engine.lib.errors import AuthenticationError, DriverError, ErrorKind, PullDeniedError
from engine.lib.gocompat import json_matching
from engine.lib.sockets.http_transport import TunnelRefusedError

UNREADABLE = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""What decoding foreign JSON can raise."""
_CERTIFICATE_REFUSALS = ("CERTIFICATE", "UNKNOWN_CA")
"""The words in OpenSSL's reasons if either side has refused the other's certificate, or the lack of one."""
RETRIABLE_STATUS = frozenset({408, 429, 500, 502, 503, 504})


def refusal(response: httpx.Response, body: bytes, reference: Reference | None, operation: str) -> DriverError:
    """Return the error for an unsuccessful response, given at most the first 64 KiB of its body."""
    code, message = _bearer_error(response) or _first_error(body)
    status = response.status_code
    cause = f"{code.lower().replace('_', ' ')}: {message}" if code else _status_message(response)
    retriable = status in RETRIABLE_STATUS
    pause_s = retry_after_s(response)
    if code == "TOOMANYREQUESTS" or status == 429:
        return DriverError(operation, cause, kind=ErrorKind.UNAVAILABLE, retriable=True, retry_after_s=pause_s)
    if reference is not None:
        if code == "DENIED" or (not code and status == 403):
            message = f"pull access denied for {reference.familiar_name}, repository does not exist or may require "
            message += "'docker login'"
            return PullDeniedError(operation, f"{message}: {cause}", kind=ErrorKind.NOT_FOUND)
        if code == "MANIFEST_UNKNOWN" or (not code and status == 404):
            cause = cause if code else "manifest unknown: manifest unknown"
            return DriverError(
                operation, f"manifest for {reference.familiar} not found: {cause}", kind=ErrorKind.NOT_FOUND
            )
        if code == "NAME_UNKNOWN":
            return DriverError(
                operation, f"repository {reference.familiar_name} not found: {cause}", kind=ErrorKind.NOT_FOUND
            )
    if code == "UNAUTHORIZED" or status == 401:
        cause = cause if code else "unauthorized: authentication required"
        return DriverError(operation, cause, kind=ErrorKind.UNAUTHORIZED)
    if code == "DENIED":
        return DriverError(operation, cause, kind=ErrorKind.FORBIDDEN)
    kind = {403: ErrorKind.FORBIDDEN, 404: ErrorKind.NOT_FOUND}.get(
        status, ErrorKind.UNAVAILABLE if retriable else ErrorKind.SYSTEM
    )
    return DriverError(operation, cause, kind=kind, retriable=retriable, retry_after_s=pause_s)


def refusal_by_other_host(url: httpx.URL, error: DriverError) -> DriverError:
    """Add the host to which the registry has redirected to its error. The rest of the URL may be signed.

    That host never gets credentials, so its 401 must not make a client ask for a login.
    """
    message = f"{url.netloc.decode()}, to which the registry has redirected: {error.message}"
    error_type = AuthenticationError if error.kind is ErrorKind.UNAUTHORIZED else DriverError
    return error_type(
        error.operation, message, kind=error.kind, retriable=error.retriable, retry_after_s=error.retry_after_s
    )


def retry_after_s(response: httpx.Response) -> float:
    """Return the pause that `Retry-After` asks for, as seconds or as a date; 0 if it is missing or invalid."""
    text = response.headers.get("retry-after", "").strip()
    if text.isascii() and text.isdecimal():
        return float(text)
    try:
        until, now = parsedate_to_datetime(text), parsedate_to_datetime(response.headers["date"])  # the server's clock
        return max(0.0, until.timestamp() - now.timestamp())
    except KeyError, ValueError, OverflowError:
        return 0.0


def unreachable(error: httpx.HTTPError, url: str, operation: str, method: str = "Get") -> DriverError:
    """Return a DriverError for a failed or broken connection. The message is Go's, which scripts look for."""
    message = _connection_message(error, httpx.URL(url))
    return DriverError(
        operation, f'{method} "{url}": {message}', kind=ErrorKind.UNAVAILABLE, retriable=_may_pass(error)
    )


def unreachable_host(error: httpx.TransportError, operation: str) -> DriverError:
    """Like `unreachable`, with the URL that has failed. Its query is left out, because a storage host's is a secret."""
    url = error.request.url.copy_with(query=None, userinfo=b"")
    return unreachable(error, str(url), operation, error.request.method.capitalize())


def _may_pass(error: httpx.HTTPError) -> bool:
    if isinstance(error, httpx.ProxyError):  # Each attempt is a login, and a few with a wrong password lock an account.
        return isinstance(error, TunnelRefusedError) and error.status in RETRIABLE_STATUS
    reasons = (cause.reason or "" for cause in _causes(error) if isinstance(cause, ssl.SSLError))
    return not any(word in reason for reason in reasons for word in _CERTIFICATE_REFUSALS)


def refuses_login(error: httpx.TransportError | DriverError) -> bool:
    """Whether a token server or a proxy has refused the credentials."""
    if isinstance(error, TunnelRefusedError):
        return error.status == httpx.codes.PROXY_AUTHENTICATION_REQUIRED
    return isinstance(error, DriverError) and error.kind is ErrorKind.UNAUTHORIZED


def is_tls_failure(error: BaseException) -> bool:
    """Whether the peer's certificate or TLS failed, and not the network."""
    return any(isinstance(cause, ssl.SSLError) for cause in _causes(error))


def _connection_message(error: httpx.HTTPError, url: httpx.URL) -> str:
    port = url.port or (443 if url.scheme == "https" else 80)
    address = f"{url.host}:{port}"
    if isinstance(error, httpx.TimeoutException):
        dialing = isinstance(error, httpx.ConnectTimeout)
        return f"dial tcp {address}: i/o timeout" if dialing else "context deadline exceeded"
    for cause in _causes(error):
        if isinstance(cause, socket.gaierror):
            return f"dial tcp: lookup {url.host}: no such host"
        if isinstance(cause, ssl.SSLCertVerificationError):
            return f"tls: failed to verify certificate: x509: {_certificate_message(cause)}"
        if isinstance(cause, ssl.SSLError):
            if "WRONG_VERSION_NUMBER" in str(cause) or "HTTP_REQUEST" in str(cause):
                return "http: server gave HTTP response to HTTPS client"
            return f"tls: {cause.reason or cause}"
        if isinstance(cause, OSError) and cause.errno in (errno.ECONNREFUSED, errno.ENETUNREACH, errno.EHOSTUNREACH):
            return f"dial tcp {address}: connect: {os.strerror(cause.errno).lower()}"
    return "EOF" if isinstance(error, httpx.RemoteProtocolError) else str(error) or type(error).__name__


def _certificate_message(error: ssl.SSLCertVerificationError) -> str:
    if "self-signed" in error.verify_message or "unable to get" in error.verify_message:
        return "certificate signed by unknown authority"
    return error.verify_message


def _causes(error: BaseException | None) -> list[BaseException]:
    """Return the error, its causes, and the members of groups, innermost last."""
    causes: list[BaseException] = []
    waiting = [error]
    while waiting:
        cause = waiting.pop(0)
        if cause is None or any(cause is other for other in causes):
            continue
        causes.append(cause)
        if isinstance(cause, BaseExceptionGroup):
            waiting += cause.exceptions
        waiting += [cause.__cause__, cause.__context__]
    return causes


def _bearer_error(response: httpx.Response) -> tuple[str, str] | None:
    """Return the error in a challenge for an insufficient token (RFC 6750, 3.1). As in moby, it overrides the body."""
    codes = {
        "insufficient_scope": ("DENIED", "requested access to the resource is denied"),
        "invalid_token": ("UNAUTHORIZED", "authentication required"),
    }
    for challenge in challenges(response) if 400 <= response.status_code < 500 else ():
        code = codes.get(challenge.parameters.get("error", ""))
        if challenge.scheme == "bearer" and code is not None:
            return code[0], challenge.parameters.get("error_description") or code[1]
    return None


def _first_error(body: bytes) -> tuple[str, str]:
    """Return code and message of the first error in a distribution error body, or a token server's `details`."""
    try:
        document = json_matching.match_keys(json_matching.parse(body), "errors", "details")
    except (*UNREADABLE, AttributeError):
        return "", ""
    with suppress(KeyError, IndexError, TypeError, AttributeError):
        first = json_matching.match_keys(document["errors"][0], "code", "message")
        return str(first.get("code") or ""), str(first.get("message") or "")
    details = document.get("details")
    return ("UNAUTHORIZED", str(details)) if details else ("", "")


def _status_message(response: httpx.Response) -> str:
    return f"received unexpected HTTP status: {response.status_code} {response.reason_phrase}".rstrip()
