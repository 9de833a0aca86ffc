"""A websocket over a hijacked connection: the handshake, and the conversion between messages and a byte stream.

wsproto implements RFC 6455. The other end of the byte stream is a socket that the copier takes over. This is the only
attachment whose data passes through the engine, because the copier does not know websockets.
"""

import codecs
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import trio
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, BytesMessage, CloseConnection, Ping, Pong, TextMessage
from wsproto.events import Request as Handshake
from wsproto.utilities import LocalProtocolError, RemoteProtocolError

from engine.api.http.hijack import Hijacked, hijack
from engine.api.http.request import EngineRequest
from engine.api.http.versions import COMMON_HEADERS
from engine.lib.errors import Reason, Rejected

BINARY_SINCE = (1, 28)
"""Older clients get text frames. Source: moby container_routes.go."""
READ_BYTES = 65536
NORMAL_CLOSURE = 1000
INTERNAL_ERROR = 1011
CLOSE_WAIT_S = 2.0
"""How long a client has to answer a close. A client that is disconnected before it has answered reports an error."""


class WebSocket:
    """One client. Data is sent as whole messages, and received as a stream of bytes."""

    def __init__(self, client: Hijacked, connection: WSConnection, *, binary: bool) -> None:
        self._client = client
        self._connection = connection
        self._close_code = NORMAL_CLOSURE
        self._has_outcome = trio.Event()
        self._sending = trio.Lock()
        self._text = None if binary else codecs.getincrementaldecoder("utf-8")("replace")

    async def send(self, data: bytes) -> None:
        """Send one message."""
        if self._text is None:
            await self._send_event(BytesMessage(data=data))
        elif text := self._text.decode(data):
            await self._send_event(TextMessage(data=text))

    def set_outcome(self, *, is_orderly: bool) -> None:
        """Say how the attachment has ended."""
        self._close_code = NORMAL_CLOSURE if is_orderly else INTERNAL_ERROR
        self._has_outcome.set()

    async def close(self) -> None:
        """Send the close, after `set_outcome`. The output can end before the engine has heard why."""
        await self._has_outcome.wait()
        await self._send_event(CloseConnection(code=self._close_code))

    async def received(self) -> AsyncIterator[bytes]:
        """Yield what the client sends, until it closes or disconnects. Answers pings."""
        while True:
            try:
                self._connection.receive_data(await self._client.receive() or None)
                events = list(self._connection.events())
            except RemoteProtocolError:
                return
            for event in events:
                match event:
                    case BytesMessage(data=data):
                        yield bytes(data)
                    case TextMessage(data=text):
                        yield text.encode()
                    case Ping():
                        await self._send_event(event.response())
                    case CloseConnection():
                        await self._send_event(event.response())
                        return
                    case _:
                        pass

    async def _send_event(self, event: BytesMessage | TextMessage | CloseConnection | Pong) -> None:
        async with self._sending:
            try:
                data = self._connection.send(event)
            except LocalProtocolError:
                return  # it is closed already, so nothing may follow
            await self._client.send_all(data)


@asynccontextmanager
async def websocket(request: EngineRequest) -> AsyncIterator[WebSocket]:
    """Make the handshake and take the connection over.

    Raises:
        Rejected: The request is not for a websocket.
    """
    connection = WSConnection(ConnectionType.SERVER)
    headers = [(name.lower().encode(), value.encode()) for name, value in request.headers.items()]
    try:
        connection.initiate_upgrade_connection(headers, request.path)
        if not any(isinstance(event, Handshake) for event in connection.events()):
            raise Rejected(Reason.INVALID, "bad websocket handshake: the request does not ask for an upgrade")
        extra = [(name.encode(), value.encode()) for name, value in COMMON_HEADERS.items()]
        head = connection.send(AcceptConnection(extra_headers=extra))
    except (RemoteProtocolError, LocalProtocolError) as error:
        raise Rejected(Reason.INVALID, f"bad websocket handshake: {error}") from error
    async with hijack(request, multiplexed=False, response_head=head) as client:
        yield WebSocket(client, connection, binary=request.api_version >= BINARY_SINCE)


async def bridge(client: WebSocket, sock: socket.socket) -> None:
    """Copy in both directions until the output ends or the client closes.

    A websocket cannot be half-closed, so its close ends both the input and the attachment.
    """
    sock.setblocking(False)
    stream = trio.SocketStream(trio.socket.from_stdlib_socket(sock))

    async with stream, trio.open_nursery() as nursery:

        async def copy_input() -> None:
            async for data in client.received():
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):  # the process reads no more input
                    await stream.send_all(data)
            with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                await stream.send_eof()
            nursery.cancel_scope.cancel()

        nursery.start_soon(copy_input, name="websocket input")
        with suppress(trio.BrokenResourceError):  # the copier has ended, and with it the output
            while data := await stream.receive_some(READ_BYTES):
                await client.send(bytes(data))
        await client.close()
        await trio.sleep(CLOSE_WAIT_S)  # the client's own close normally ends this wait
        nursery.cancel_scope.cancel()
