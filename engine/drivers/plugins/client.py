"""One call of a plugin: JSON in a POST, with limits of time and size. Source: moby pkg/plugins/client.go.

Each call has a connection of its own, so that a plugin that was restarted never gets a request twice or not at all.
"""

import contextlib
import ssl
from collections.abc import AsyncGenerator, AsyncIterator

import httpcore
import msgspec
import trio

from engine.drivers.interfaces.plugins import Answer, Plugin, PluginRefused
from engine.drivers.plugins.sockets import pinned
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import json_matching
from engine.lib.sockets.http_backend import NetworkBackend

MEDIA_TYPE = b"application/vnd.docker.plugins.v1.2+json"
CALL_S = 30.0
SLOW_CALL_S = {"VolumeDriver.Create": 120.0, "VolumeDriver.Mount": 120.0, "VolumeDriver.Remove": 60.0}
ANSWER_BYTES_MAX = 1 << 20
MESSAGE_LENGTH_MAX = 1024
_WAIT_S_MIN, _WAIT_S_MAX = 0.02, 1.0
_BROKEN = (httpcore.NetworkError, httpcore.ProtocolError, httpcore.UnsupportedProtocol, OSError, ValueError, TypeError)


async def post(
    plugin: Plugin, tls: ssl.SSLContext | None, method: str, request: object, patience_s: float
) -> tuple[int, bytes]:
    """Call a method, and return the status and the body. Connecting is retried for `patience_s`.

    Raises:
        DriverError: It is retriable if the plugin has not seen the request.
    """
    deadline = trio.current_time() + patience_s
    wait_s = _WAIT_S_MIN
    body = b"" if request is None else msgspec.json.encode(request)
    while True:
        try:
            with trio.fail_after(SLOW_CALL_S.get(method, CALL_S)):
                async with _posted(plugin, tls, method, body) as response:
                    return response.status, await _body(method, response)
        except httpcore.ConnectError as error:
            if trio.current_time() >= deadline:
                raise DriverError(
                    method, f"{method}: cannot connect to {plugin.address}: {error}", retriable=True
                ) from error
        except trio.TooSlowError as error:
            raise DriverError(method, f"{method}: context deadline exceeded") from error
        except _BROKEN as error:
            raise _connection_error(method, error) from error
        await trio.sleep(wait_s)
        wait_s = min(2 * wait_s, _WAIT_S_MAX)


async def stream(plugin: Plugin, tls: ssl.SSLContext | None, method: str, request: object) -> AsyncGenerator[bytes]:
    """Yield the body of a response as it comes. There is no deadline: the reader ends it. Raises DriverError."""
    try:
        async with _posted(plugin, tls, method, msgspec.json.encode(request)) as response:
            if response.status != 200:
                decode(method, response.status, await _body(method, response), Answer)
            async for part in response.aiter_stream():
                yield part
    except _BROKEN as error:
        raise _connection_error(method, error) from error


def _connection_error(method: str, error: Exception) -> DriverError:
    return DriverError(method, f"{method}: {str(error)[:MESSAGE_LENGTH_MAX] or 'connection lost'}")


@contextlib.asynccontextmanager
async def _posted(
    plugin: Plugin, tls: ssl.SSLContext | None, method: str, body: bytes
) -> AsyncIterator[httpcore.Response]:
    address = plugin.address
    path = address.removeprefix("unix://") if address.startswith("unix://") else None
    url = f"{'http://plugin.moby.localhost' if path else address.rstrip('/')}/{method}"
    headers = [(b"Accept", MEDIA_TYPE), (b"Content-Type", MEDIA_TYPE)]
    with contextlib.ExitStack() as stack:
        try:
            path = stack.enter_context(pinned(path)) if path and plugin.managed else path
        except OSError as error:
            raise httpcore.ConnectError(error.strerror) from error
        async with httpcore.AsyncConnectionPool(uds=path, ssl_context=tls, network_backend=NetworkBackend()) as pool:
            async with pool.stream("POST", url, headers=headers, content=body) as response:
                yield response


async def _body(method: str, response: httpcore.Response) -> bytes:
    answer = bytearray()
    async for part in response.aiter_stream():
        answer += part
        if len(answer) > ANSWER_BYTES_MAX:
            raise DriverError(method, f"{method}: the response is longer than {ANSWER_BYTES_MAX} bytes")
    return bytes(answer)


def decode[A: Answer](method: str, status: int, body: bytes, answer_type: type[A]) -> A:
    """Decode a response. Raises DriverError for the plugin's error, which is NOT_IMPLEMENTED for an unknown method."""
    text = body.decode(errors="replace").strip()
    if not text and answer_type is Answer and status == 200:
        return answer_type()
    kind = ErrorKind.NOT_IMPLEMENTED if status == 404 else ErrorKind.SYSTEM
    quoted = f"status {status}" if answer_type.IS_SECRET else text
    try:
        answer = json_matching.convert(json_matching.parse(text) or {}, answer_type)
    except (msgspec.MsgspecError, RecursionError) as error:
        if status == 200:
            message = f"invalid response: {error}"
            raise DriverError(method, f"{method}: {message[:MESSAGE_LENGTH_MAX]}") from error
        raise PluginRefused(method, f"{method}: {quoted[:MESSAGE_LENGTH_MAX]}", kind=kind) from error
    if answer.refusal or status != 200:
        raise PluginRefused(method, f"{method}: {(answer.refusal or quoted)[:MESSAGE_LENGTH_MAX]}", kind=kind)
    return answer
