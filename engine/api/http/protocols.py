"""Hypercorn's protocols for one connection, with changes for Docker's clients.

Owns streamed bodies, and releasing a request for a hijack. Does not know: sockets, routes, versions.

Differences from hypercorn:
- Messages to the application are limited by their bytes, not by their number. With hypercorn's limit, the sender waits
  without limit if a route responds without reading its body.
- Routes handle `Upgrade: h2c`, because BuildKit's clients use it for a gRPC hijack.
- Routes handle websockets, because a route must check before the handshake whether there is a process to attach to.
- A disconnect is noticed even while another request waits behind the current one.
- A route runs to its end if its client has left, and what it still sends is discarded.
- A connection is reused or closed only when its route has ended. It is closed if request or response is incomplete.
- A URL may have bytes that are not ASCII, as in net/http. curl does not escape those of a query.
"""

import functools
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sized
from contextlib import suppress
from email.utils import formatdate
from http import HTTPStatus
from typing import Any, Protocol, cast, override
from urllib.parse import quote_from_bytes

import h11
import trio
from hypercorn.app_wrappers import ASGIWrapper
from hypercorn.config import Config
from hypercorn.events import Closed, Event, RawData, Updated
from hypercorn.protocol.events import Body, EndBody, StreamClosed
from hypercorn.protocol.events import Event as StreamEvent
from hypercorn.protocol.events import Request as RequestEvent
from hypercorn.protocol.events import Response as ResponseEvent
from hypercorn.protocol.h11 import STREAM_ID, H11Protocol
from hypercorn.protocol.http_stream import HTTPStream
from hypercorn.trio.task_group import TaskGroup
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import AppWrapper, ASGIReceiveEvent, ASGISendEvent, ConnectionState, Scope
from hypercorn.utils import ClientDisconnectedError, parse_socket_addr

from engine.api.http.app import EngineApp, Restriction
from engine.api.http.errors import log_interruption
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp
from engine.lib.sockets.descriptors import ClientSockets, UntrustedClientSockets

_REASONS = {status.value: status.phrase.encode() for status in HTTPStatus}
_ABSOLUTE = regexp.compile(r"(?i)https?://[^/?#]*")
_ASCII = bytes(range(128))
INBOX_BYTES_MAX = 1 << 18
HEAD_BYTES_MAX = 1 << 20
"""As in net/http: one header can have the credentials of many registries."""
HEADERS_MAX = 1000
HEADER_OVERHEAD_BYTES = 200
"""The memory for the objects of one header, beside its text."""
PIPELINED_BYTES_MAX = 1 << 16
"""If more than this waits behind the current request, reading from the client pauses."""


def hypercorn_config() -> Config:
    """Return hypercorn's settings for Docker's clients.

    They keep connections for hours, send credentials in long headers, and read this engine's Server header.
    """
    config = Config()
    config.accesslog = None
    config.errorlog = None
    config.include_server_header = False
    config.keep_alive_max_requests = 1 << 62
    config.h11_max_incomplete_size = HEAD_BYTES_MAX
    return config


class Client(Protocol):
    """The connection, as the protocols use it."""

    async def send(self, data: bytes) -> None: ...

    async def set_idle(self, *, idle: bool) -> None:
        """Record whether a request is in progress, and start the matching deadline."""

    async def linger(self) -> None:
        """Shut down sending, and close the connection soon."""

    def await_rest_of_head(self) -> None:
        """Limit the wait for the rest of a request's head.

        A part of a request's head has arrived. The first call starts the deadline for the rest.
        """

    async def reserve_memory(self, size: int) -> bool:
        """Charge the client for the bytes that the protocol now keeps. If that fails, refuse, and return False."""

    async def refuse(self, status: int, message: str) -> None:
        """End the connection, with this error unless a response has begun."""


class Server:
    """What all connections of one listener share."""

    def __init__(self, app: EngineApp, restriction: Restriction | None = None) -> None:
        self.restriction = restriction
        self.client_sockets = ClientSockets() if restriction is None else UntrustedClientSockets()
        self.app = ASGIWrapper(app)
        self.container_lookup = app.container_lookup
        self.config = hypercorn_config()
        self.context = WorkerContext(None)

    @property
    def closing(self) -> bool:
        return self.context.terminated.is_set()

    async def close(self) -> None:
        """Make every connection end after its current request.

        The response says so, or the client would send another request and lose it.
        """
        self.config.keep_alive_max_requests = 0
        await self.context.terminated.set()


class HttpProtocols:
    """The protocols of one connection. `handle` takes the client's bytes; responses go to `client`.

    Args:
        nursery: Runs the requests.
        state: Data about the client, which each request gets.
    """

    def __init__(self, server: Server, client: Client, sock: Any, nursery: trio.Nursery, state: dict[str, Any]) -> None:
        self._client = client
        self._nursery = nursery
        peer = parse_socket_addr(sock.family, sock.getpeername())
        local = parse_socket_addr(sock.family, sock.getsockname())
        shared = (server.app, server.config, server.context, RequestRunner(nursery), ConnectionState(state))
        end = (False, peer, local, self._handle_event)
        self._protocol = EngineProtocol(client, *shared, *end)

    @property
    def takes_a_body(self) -> bool:
        """Whether a request's body is being received."""
        return self._protocol.connection.their_state is h11.SEND_BODY

    @property
    def has_request(self) -> bool:
        """Whether the application is working on a request."""
        return self._protocol.stream is not None

    async def handle(self, data: bytes) -> None:
        await self._protocol.handle(RawData(data))

    async def client_left(self) -> None:
        await self._protocol.handle(Closed())

    def forget_request(self) -> bytes:
        """Release the current request for a hijack. Returns the data that was read after it."""
        return self._protocol.forget_stream()

    async def _handle_event(self, event: Event) -> None:
        """Handle an event of the protocol."""
        if isinstance(event, RawData):
            await self._client.send(event.data)
        elif isinstance(event, Updated):
            has_pipelined_request = event.idle and self._protocol.connection.trailing_data[0]
            if event.idle:
                await self._protocol.forget_head()
            if has_pipelined_request:
                self._nursery.start_soon(self._protocol.resume, name="next request")
            else:
                await self._client.set_idle(idle=event.idle)
        elif isinstance(event, Closed):
            await self._client.linger()
            await self._protocol.handle(Closed())


class Inbox:
    """The messages for one request's route, limited by their bytes.

    A disconnect is delivered before the parts of an incomplete body, but after those of a complete one. When the route
    has ended, `put` discards messages, so that reading from the socket never waits for it.
    """

    def __init__(self) -> None:
        self._messages: deque[ASGIReceiveEvent] = deque()
        self._bytes = 0
        self._disconnected = False
        self._finished = False
        self._changed = trio.Event()
        self._on_disconnect: Callable[[], None] = _ignore

    async def put(self, message: ASGIReceiveEvent) -> None:
        if message["type"] == "http.disconnect":
            self._disconnected = True
            self._on_disconnect()
        else:
            while self._bytes > INBOX_BYTES_MAX and not (self._finished or self._disconnected):
                await self._changed.wait()
            if self._finished or self._disconnected:
                return
            self._messages.append(message)
            self._bytes += len(cast(dict[str, Any], message).get("body", b""))
        self._wake()

    async def take(self) -> ASGIReceiveEvent:
        while not self._messages and not self._disconnected:
            await self._changed.wait()
        if self._disconnected and not self._has_end_of_body():
            return {"type": "http.disconnect"}
        message = self._messages.popleft()
        self._bytes -= len(cast(dict[str, Any], message).get("body", b""))
        self._wake()
        return message

    def take_complete_body(self, on_disconnect: Callable[[], None]) -> bytes | None:
        """Return the body if all of it has arrived, else None.

        In the first case no task has to wait in `take`, and a disconnect calls `on_disconnect`.
        """
        if not self._has_end_of_body():
            return None
        self._on_disconnect = on_disconnect
        if self._disconnected:
            on_disconnect()
        return b"".join(cast(dict[str, Any], message)["body"] for message in self._messages)

    def _has_end_of_body(self) -> bool:
        return bool(self._messages) and not cast(dict[str, Any], self._messages[-1])["more_body"]

    def finish(self) -> None:
        self._finished = True
        self._messages.clear()
        # The callback's request refers to this object. Collecting such cycles took a fifth of a ping's time.
        self._on_disconnect = _ignore
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


class RequestRunner(TaskGroup):
    """Runs the requests of one connection. A bug in a route ends only its response, and is logged."""

    def __init__(self, nursery: trio.Nursery) -> None:
        super().__init__()
        self._nursery = nursery
        self._requests = nursery

    @override
    async def spawn_app(
        self,
        app: AppWrapper,
        config: Config,
        scope: Scope,
        send: Callable[[ASGISendEvent | None], Awaitable[None]],
    ) -> Callable[[ASGIReceiveEvent], Awaitable[None]]:
        inbox = Inbox()
        scope["state"] = ConnectionState({**scope["state"], "take_complete_body": inbox.take_complete_body})
        self._requests.start_soon(self._run_app, app, scope, inbox, send)
        return inbox.put

    async def _run_app(
        self,
        app: AppWrapper,
        scope: Scope,
        inbox: Inbox,
        send: Callable[[ASGISendEvent | None], Awaitable[None]],
    ) -> None:
        async def send_if_connected(message: ASGISendEvent | None) -> None:
            with suppress(ClientDisconnectedError):
                await send(message)

        try:
            await app(scope, inbox.take, send_if_connected, trio.to_thread.run_sync, trio.from_thread.run)
        except Exception as error:
            log_interruption(error)
        finally:
            inbox.finish()
        # Not after a cancellation, which closes the connection: hypercorn would answer with an empty 500.
        await send(None)


class Http2Preface(Exception):  # noqa: N818 - no error
    """The client speaks HTTP/2 (http2.py). The argument is all that it has sent."""


class _Paused(Exception):  # noqa: N818 - no error
    """The next request arrives while one is in progress."""


class _NextRequest:
    """Replaces the event on which hypercorn stops reading until the current request has ended.

    While reading is stopped, a disconnect would go unnoticed.
    """

    def __init__(self) -> None:
        self.free = trio.Event()

    async def clear(self) -> None:
        raise _Paused

    async def set(self) -> None:
        self.free.set()
        self.free = trio.Event()


class EngineProtocol(H11Protocol):
    """Hypercorn's HTTP/1.1, adapted to Docker's clients.

    It treats `Upgrade: h2c` like other upgrades, can release a request, sends reason phrases (docker-py shows them to
    users), and sends the headers together with a body of known length.
    """

    _head = b""
    _has_ambiguous_length = False
    """Whether the request gave its length in two ways, so that another program may see its end elsewhere."""

    _request_bytes = 0
    """The memory for the head of the request in progress."""

    def __init__(self, client: Client, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._client = client
        self._next = _NextRequest()
        self._reading = trio.Lock()
        self.can_read = cast(Any, self._next)

    @override
    async def handle(self, event: Event) -> None:
        if not isinstance(event, RawData):
            await super().handle(event)
            return
        if self._reading.locked():
            await self._reading.acquire()
        else:
            self._reading.acquire_nowait()  # saves a turn of the event loop
        try:
            with suppress(_Paused):
                await super().handle(event)
                await self._account_for_input()
                return
        finally:
            self._reading.release()
        await self._account_for_input()
        if len(self.connection.trailing_data[0]) > PIPELINED_BYTES_MAX:
            await self._next.free.wait()

    async def resume(self) -> None:
        """Handle the request that waited behind the previous one."""
        async with self._reading:
            with suppress(_Paused):
                await self._handle_events()
            await self._account_for_input()

    @override
    async def _handle_events(self) -> None:
        if self.connection.their_state is h11.IDLE:
            self._escape_request_line()
        await super()._handle_events()

    def _escape_request_line(self) -> None:
        """Escape the bytes of the next URL that h11 would refuse. Between requests, a new parser can take over."""
        unparsed, has_ended = self.connection.trailing_data
        line, newline, rest = unparsed.partition(b"\n")
        if line.isascii() or not newline:
            return
        method, space, target = line.partition(b" ")
        self.connection = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        self.connection.receive_data(method + space + quote_from_bytes(target, _ASCII).encode() + newline + rest)
        if has_ended:
            self.connection.receive_data(b"")

    async def forget_head(self) -> None:
        """Stop charging the client for a request that has ended."""
        self._request_bytes = 0
        await self._client.reserve_memory(len(self.connection.trailing_data[0]))

    async def _account_for_input(self) -> None:
        """Charge the client for input that cannot be handled yet, and limit a head that is still arriving."""
        unparsed = self.connection.trailing_data[0]
        if unparsed and self.connection.their_state is h11.IDLE:
            self._client.await_rest_of_head()
            if unparsed.count(b"\n") > HEADERS_MAX:
                await self._client.refuse(431, f"the request has more than {HEADERS_MAX} headers")
        await self._client.reserve_memory(self._request_bytes + len(unparsed))

    @override
    async def stream_send(self, event: StreamEvent) -> None:
        if isinstance(event, ResponseEvent) and event.status_code >= 200:
            await self._send_head(event)
        elif self._head and isinstance(event, Body | EndBody):
            part = h11.Data(data=event.data) if isinstance(event, Body) else h11.EndOfMessage()
            head, self._head = self._head, b""
            await self.send(RawData(data=head + self._encode(part)))
        elif isinstance(event, EndBody):
            if end := self._encode(h11.EndOfMessage()):
                await self.send(RawData(data=end))
        elif isinstance(event, StreamClosed):
            await self._end_request()
        else:
            await super().stream_send(event)

    async def _end_request(self) -> None:
        """Prepare for the next request, or close the connection."""
        if self.stream is None:  # The client has left.
            return
        await self._close_stream()
        if self.connection.our_state is h11.DONE and self.connection.their_state is h11.DONE:
            await super()._maybe_recycle()
        else:
            await self.can_read.set()
            await self.send(Closed())

    @override
    async def _maybe_recycle(self) -> None:
        """Do nothing at the end of a request's body, where hypercorn would cut the route off during a shutdown."""

    async def _send_head(self, event: ResponseEvent) -> None:
        fields = [*event.headers, (b"date", formatdate(usegmt=True).encode())]
        # RFC 9112, 6.3: what follows a request of ambiguous length cannot be trusted
        if self._has_ambiguous_length or self.context.terminated.is_set():
            fields.append((b"connection", b"close"))
        head = self._encode(_response(event.status_code, tuple(fields)))
        if any(name.lower() == b"content-length" for name, _ in event.headers):
            self._head = head
        else:
            await self.send(RawData(data=head))  # a stream: its client reacts to the headers alone

    def _encode(self, event: h11.Event) -> bytes:
        """Return the bytes of an event; none if the client has violated the protocol, so that nothing may be sent."""
        try:
            return self.connection.send(cast(Any, event)) or b""
        except h11.LocalProtocolError:
            if self.connection.their_state != h11.ERROR:
                raise
            return b""

    @override
    async def _create_stream(self, request: h11.Request) -> None:
        """Like hypercorn's method, except that a websocket is a hijack like any other."""
        headers = list(request.headers)
        if len(headers) > HEADERS_MAX:
            await self._client.refuse(431, f"the request has more than {HEADERS_MAX} headers")
            return
        self._request_bytes = len(request.target) + memory_of(headers)
        if not await self._client.reserve_memory(self._request_bytes):
            return
        end = (self.ssl, self.client, self.server, self.stream_send, STREAM_ID)
        self.stream = HTTPStream(self.app, self.config, self.context, self.task_group, *end)
        await self.stream.handle(
            RequestEvent(
                stream_id=STREAM_ID,
                headers=headers,
                http_version=request.http_version.decode(),
                method=request.method.decode("ascii"),
                raw_path=origin_form(request.target),
                state=self.connection_state,
            )
        )
        self.keep_alive_requests += 1
        await self.context.mark_request()

    @override
    async def _check_protocol(self, event: h11.Request) -> None:
        if event.method == b"PRI" and event.target == b"*" and event.http_version == b"2.0":
            raise Http2Preface(b"PRI * HTTP/2.0\r\n\r\n" + self.connection.trailing_data[0])
        self._has_ambiguous_length = {name for name, _ in event.headers} >= {b"content-length", b"transfer-encoding"}

    def forget_stream(self) -> bytes:
        """Release the current request for a hijack: nothing that it sends reaches the socket any more.

        Returns:
            The data that was read after the request.

        Raises:
            DriverError: The client has disconnected.
        """
        if self.stream is None:
            raise DriverError("hijack", "the client has disconnected", kind=ErrorKind.UNAVAILABLE)
        self.stream.closed = True
        self.stream.send = _discard
        self.stream = None
        return bytes(self.connection.trailing_data[0])


@functools.lru_cache(maxsize=16)
def _response(status: int, fields: tuple[tuple[bytes, bytes], ...]) -> h11.Response:
    # Cached, because h11 checks every field. Names are capitalised as by Go, because scripts grep for that.
    headers = [(name.title(), value) for name, value in fields]
    return h11.Response(status_code=status, headers=headers, reason=_REASONS.get(status, b""))


def memory_of(headers: Iterable[tuple[Sized, Sized]]) -> int:
    """Estimate the bytes that a request's headers occupy."""
    return sum(len(name) + len(value) + HEADER_OVERHEAD_BYTES for name, value in headers)


def origin_form(target: bytes) -> bytes:
    """Return path and query of a request target.

    Clients that use a proxy send a complete URL, which every server must accept (RFC 9112, 3.2.2).
    """
    absolute = None if target.startswith(b"/") else _ABSOLUTE.match(target.decode("latin-1"))
    if absolute is None:
        return target
    rest = target[absolute.end() :].partition(b"#")[0]
    return rest if rest.startswith(b"/") else b"/" + rest


def _ignore() -> None:
    """Do nothing."""


async def _discard(event: object) -> None:
    """Discards the rest of a hijacked request's response."""
