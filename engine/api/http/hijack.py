"""Turns a request's connection into a raw duplex stream, which another process can take over.

Owns the response headers (101 or 200), the object for the route, and the end of an attached client's connection.
connection.py releases the socket. Source: moby daemon/server/router/container (attach, exec start); Engine API
"Hijacking".
"""

import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, cast

import trio

from engine.api.http.errors import status_and_message
from engine.api.http.request import EngineRequest
from engine.api.http.responses import empty
from engine.api.http.sending import send_at_once
from engine.api.http.streaming import frame
from engine.api.http.versions import COMMON_HEADERS
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.sockets.closing import half_close_and_drain, undelivered_bytes

if TYPE_CHECKING:
    from engine.api.http.connection import Connection

RAW_STREAM = "application/vnd.docker.raw-stream"
MULTIPLEXED_STREAM = "application/vnd.docker.multiplexed-stream"
MULTIPLEXED_SINCE = (1, 42)
SYSTEM_ERROR = 3
"""The stream number of a frame that Docker's clients return as an error."""

HEAD_WAIT_S, POLL_INTERVAL_S = 1.0, 0.001
"""How long output waits until the client has read the response headers, and how often that is checked."""

HIJACKED = empty(200)
"""The return value of a route after `hijack`. Quart requires a response, but it is not sent."""


class Hijacked:
    """A client's socket outside HTTP.

    `fd` belongs to the engine and is valid inside the `hijack` block. A process that takes the stream over duplicates
    it; the engine must not read or write it afterwards.
    """

    def __init__(self, stream: trio.SocketStream, early_input: bytes) -> None:
        self._stream = stream
        self.early_input = early_input
        """Data that the client sent after its request, which is the beginning of its input."""
        self.listening = True
        """Whether data can be sent without waiting for the client to read the headers; see copier/clients.py."""
        self._is_abandoned = False

    @property
    def socket(self) -> trio.socket.SocketType:
        return self._stream.socket

    @property
    def fd(self) -> int:
        return self._stream.socket.fileno()

    async def send_all(self, data: bytes) -> None:
        """Send data, before or instead of passing the socket on.

        It is not an error if the client has disconnected: the route continues, because exit codes and events still
        matter.
        """
        if not self.listening:
            with trio.move_on_after(HEAD_WAIT_S):
                while undelivered_bytes(self.fd):  # noqa: ASYNC110 - there is no event for what the other side reads
                    await trio.sleep(POLL_INTERVAL_S)
            self.listening = True
        rest = send_at_once(self._stream, data)
        try:
            if rest:
                await self._stream.send_all(rest)
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return

    def finish(self) -> None:
        """Shut down sending before the connection is closed. Only for a stream that no other process uses."""
        with suppress(OSError):
            self._stream.socket.shutdown(socket.SHUT_WR)

    def abandon(self) -> None:
        """Leave the end of the connection to the process that has taken the stream over."""
        self._is_abandoned = True

    async def end(self, last_message: bytes = b"") -> None:
        """End the connection without a reset, unless it was abandoned."""
        if self._is_abandoned:
            return
        if last_message:
            await self.send_all(last_message)
        await half_close_and_drain(self._stream.socket)

    async def receive(self, max_bytes: int = 65536) -> bytes:
        """Return the client's next bytes, b"" at the end. For streams that the engine serves itself."""
        if self.early_input:
            data, self.early_input = self.early_input, b""
            return data
        try:
            return bytes(await self._stream.receive_some(max_bytes))
        except trio.BrokenResourceError, trio.ClosedResourceError:
            return b""


def stream_content_type(api_version: tuple[int, int], *, multiplexed: bool) -> str:
    """Return the content type of output. Before 1.42 it was always the raw one, and old clients compare the text."""
    return MULTIPLEXED_STREAM if multiplexed and api_version >= MULTIPLEXED_SINCE else RAW_STREAM


def head(upgrade: str, content_type: str) -> bytes:
    """Return the response headers: 101 if the client asked for an upgrade, else 200 with a body of unknown length."""
    if upgrade:
        lines = ["HTTP/1.1 101 UPGRADED", f"Content-Type: {content_type}", "Connection: Upgrade", f"Upgrade: {upgrade}"]
    else:
        lines = ["HTTP/1.1 200 OK", f"Content-Type: {content_type}"]
    lines += [f"{name}: {value}" for name, value in COMMON_HEADERS.items()]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("latin-1")


@asynccontextmanager
async def hijack(request: EngineRequest, *, multiplexed: bool, response_head: bytes = b"") -> AsyncIterator[Hijacked]:
    """Take the connection out of HTTP, send the response's head, and yield the socket.

    Until the block is entered, an exception becomes a normal HTTP error, so make all checks before.

    Args:
        request: The request, whose body must have been read.
        multiplexed: The output comes in frames.
        response_head: Replaces the usual status line and headers.

    Raises:
        DriverError: The connection is HTTP/2, which has no socket to pass on.
    """
    connection = cast("Connection | None", request.state.get("connection"))
    if connection is None or request.http_version.startswith("2"):
        raise DriverError("hijack", "this connection cannot be hijacked", kind=ErrorKind.NOT_IMPLEMENTED)
    upgrade = request.headers.get("Upgrade", "")
    request.cancel_on_disconnect()
    await trio.lowlevel.checkpoint_if_cancelled()
    stream, early_input = await connection.release()
    try:
        client = Hijacked(stream, early_input)
        content_type = stream_content_type(request.api_version, multiplexed=multiplexed)
        await client.send_all(response_head or head(upgrade, content_type))
        client.listening = False
        yield client
    finally:
        connection.finish()


@asynccontextmanager
async def attachment(request: EngineRequest, *, multiplexed: bool) -> AsyncIterator[Hijacked]:
    """Like `hijack`, for the stdio of a process: the connection ends with the block, and an error reaches the client.

    After a cancellation the connection stays as it is, because the copier continues it while the engine restarts.
    """
    async with hijack(request, multiplexed=multiplexed) as client:
        try:
            yield client
        except Exception as error:
            message = status_and_message(error)[1].encode()
            await client.end(frame(SYSTEM_ERROR, message) if multiplexed else message + b"\r\n")
            raise
        await client.end()
