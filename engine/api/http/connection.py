"""One client connection: a trio stream that hypercorn's protocols read and write.

Owns reading and writing, half-closed connections, and releasing the socket for a hijack. Does not know: HTTP
(protocols.py), routes.

Its deadlines and its share of memory are those of its slot (lib/concurrency/quotas.py). If possible, unread data is
read before closing; otherwise a client of a unix socket would get a reset instead of the response.
"""

import select
import socket
from contextlib import suppress
from typing import Any

import trio

from engine.api.http.errors import TOO_MUCH_MEMORY, encode_error_response, unwrap
from engine.api.http.http2 import Http2Requests
from engine.api.http.peer import Peer
from engine.api.http.protocols import Http2Preface, HttpProtocols, Server
from engine.api.http.sending import send_at_once
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.concurrency.quotas import Slot

_bulkhead = Bulkhead("a connection")
READ_BYTES = 65536
GATHERED_BYTES = 1 << 19
GATHERING_S = 0.002
"""How much of an upload is collected before it is passed on. Clients write 16 or 32 KiB at a time, and passing each
part through the protocols takes as long as copying 200 KiB."""
UPLOAD_BYTES_MIN = 1 << 17
"""A body counts as an upload from here on. The end of a smaller one must not wait for more."""
LINGER_S = 0.5
HANG_UP_POLL_S = 0.05


class Connection:
    """One client's connection, which `run` serves until it ends.

    Args:
        open_connections: The listener's connections, which it closes at shutdown. This one is among them while it runs.
        tls_peer: The client, if the stream is relayed from its TLS connection.
    """

    def __init__(
        self,
        server: Server,
        open_connections: set[Connection],
        stream: trio.SocketStream,
        slot: Slot,
        tls_peer: Peer | None = None,
    ) -> None:
        self._tls_peer = tls_peer
        self._slot = slot
        self._charge = slot.new_charge()
        self._limits = slot.quotas.limits
        self._has_partial_head = False
        self._server = server
        self._sockets = server.client_sockets
        self._open_connections = open_connections
        self._stream = stream
        self._protocols: HttpProtocols
        self.idle = True
        """No request is in progress, so the connection can be closed at any time."""
        self.unanswered = True
        """The client has just connected, or its response has not begun."""
        self._send_lock = trio.Lock()
        self._read_scope = trio.CancelScope()
        self._gathered: list[bytes] = []
        self._released: trio.Event | None = None
        self._lingering = False
        self._half_closed = False

    async def run(self) -> None:
        self._open_connections.add(self)
        try:
            peer = self._tls_peer or Peer.of(self._stream.socket, self._server.container_lookup)
            state = {"connection": self, "slot": self._slot, "peer": peer, "restriction": self._server.restriction}
            async with trio.open_nursery() as nursery:
                self._protocols = HttpProtocols(self._server, self, self._stream.socket, nursery, state)
                try:
                    await self._read_data()
                except Http2Preface as preface:
                    if self._server.restriction is not None:
                        return  # Its limits count connections, and with HTTP/2 each could have many requests.
                    with trio.CancelScope() as self._read_scope:
                        await Http2Requests(self._server, self, self._stream, state).run(preface.args[0])
        except OSError:
            pass  # the client has disconnected
        except Exception as error:
            if not isinstance(unwrap(error), OSError):
                _bulkhead.report(error)
        finally:
            self._open_connections.discard(self)
            self._charge.resize(0)
            self._sockets.close(self._stream.socket)

    # -- reading -------------------------------------------------------------------------------------------------------

    async def _read_data(self) -> None:
        body_bytes = 0
        with self._read_scope:
            while self._stream.socket.fileno() >= 0:
                try:
                    # Clients wait for each response, so `receive_some` would begin with a read that fails.
                    await trio.lowlevel.wait_readable(self._stream.socket)
                    data = self._sockets.read(self._stream.socket.fileno(), READ_BYTES)
                except BlockingIOError:
                    continue
                except trio.ClosedResourceError, OSError:
                    break
                if not data:
                    await self._end_of_input()
                    break
                body_bytes = body_bytes + len(data) if self._protocols.takes_a_body else 0
                if body_bytes >= UPLOAD_BYTES_MIN:
                    data = await self._gather(data)
                if not self._lingering:
                    await self._protocols.handle(data)
            await self._protocols.client_left()
        if self._released is not None:
            await self._released.wait()

    async def _gather(self, first: bytes) -> bytes:
        """Read more of a body, as long as it arrives without a pause."""
        self._gathered.append(first)
        fd = self._stream.socket.fileno()
        size = len(first)
        with trio.move_on_after(GATHERING_S), suppress(ConnectionError, trio.ClosedResourceError):
            while size < GATHERED_BYTES:
                with suppress(BlockingIOError):
                    more = self._sockets.read(fd, GATHERED_BYTES)  # takes half the time of receive_some
                    if not more:
                        break  # the next read returns the end again
                    self._gathered.append(more)
                    size += len(more)
                    continue
                await trio.lowlevel.wait_readable(fd)
        data, self._gathered = b"".join(self._gathered), []
        return data

    async def _end_of_input(self) -> None:
        """Wait while a client that has sent everything can still receive.

        That is `... | nc -U`, or stdin of a stream that will be hijacked. Only a unix socket tells whether the client
        can receive, and epoll cannot wait for that alone. Such clients are few, so they are polled. With TCP, the end
        of input counts as the end of the connection, as in net/http.
        """
        self._half_closed = True
        if self.idle:
            await self.linger()
        elif not self._lingering:
            await self._protocols.handle(b"")
        sock = self._stream.socket
        local = sock.family == socket.AF_UNIX and self._tls_peer is None
        while local and not self._lingering and not has_hung_up(sock):  # noqa: ASYNC110 - above
            await trio.sleep(HANG_UP_POLL_S)

    # -- called by the protocols ---------------------------------------------------------------------------------------

    async def send(self, data: bytes) -> None:
        if self._released is not None:
            return  # after a hijack, the route's response is not sent
        self.unanswered = False
        if not self._send_lock.locked():
            data = send_at_once(self._stream, data)
            if not data:
                return
        has_disconnected = False
        async with self._send_lock:
            try:
                await self._stream.send_all(data)
            except trio.BrokenResourceError, trio.ClosedResourceError:
                has_disconnected = True
            except trio.Cancelled:
                self._sockets.close(self._stream.socket)  # part of a chunk may have been sent, so nothing may follow
                raise
        if has_disconnected:
            await self._protocols.client_left()

    async def set_idle(self, *, idle: bool) -> None:
        self.idle = idle
        self.unanswered |= not idle
        self._has_partial_head = False
        self._set_deadline(self._limits.idle_s if idle else self._limits.request_s, idle=idle)
        if idle and (self._half_closed or self._server.closing):
            await self.linger()

    def await_rest_of_head(self) -> None:
        if not self._has_partial_head:
            self._has_partial_head = True
            self._set_deadline(self._limits.head_s, idle=True)

    def _set_deadline(self, seconds: float, *, idle: bool) -> None:
        self._slot.quotas.set_idle(self._slot, idle=idle)
        self._slot.scope.relative_deadline = seconds

    async def reserve_memory(self, size: int) -> bool:
        if self._charge.resize(size):
            return True
        await self.refuse(429, TOO_MUCH_MEMORY)
        return False

    async def refuse(self, status: int, message: str) -> None:
        self._slot.scope.relative_deadline = LINGER_S
        if not self._lingering and not self._protocols.has_request:
            await self.send(encode_error_response(status, message))
        await self.linger()

    async def linger(self, seconds: float = LINGER_S) -> None:
        """Shut down sending, and discard what the client still sends for a while.

        Closing a connection with unread data resets it, and the client would not see the response.
        """
        if self._lingering or self._released is not None:
            return  # a hijacked stream is only closed here: shutdown(2) would end it for the process that uses it
        self._lingering = True
        self._read_scope.deadline = trio.current_time() + (0 if self._half_closed else seconds)
        try:
            # Shielded, because the end of a response cancels its request, and this is still a part of it.
            with trio.move_on_after(LINGER_S, shield=True):
                async with self._send_lock:
                    await self._stream.send_eof()
        except trio.BrokenResourceError, trio.ClosedResourceError:
            self._read_scope.cancel()  # the client has disconnected already

    # -- hijacking -----------------------------------------------------------------------------------------------------

    async def release(self) -> tuple[trio.SocketStream, bytes]:
        """Stop reading, for a hijack. `finish` must follow.

        Returns:
            The stream, and the data that was read after the request.

        Raises:
            RuntimeError: The connection was released before.
            DriverError: The client has disconnected.
        """
        if self._released is not None:
            raise RuntimeError("a connection can be hijacked only once")
        early_input = self._protocols.forget_request() + b"".join(self._gathered)
        self._released = trio.Event()
        self.unanswered = False
        self._read_scope.cancel()
        if self._send_lock.locked():
            async with self._send_lock:
                pass  # wait until our own data is sent
        return self._stream, early_input

    def finish(self) -> None:
        """Close our descriptor of a hijacked stream that was passed on or has ended."""
        assert self._released is not None
        self._released.set()


def has_hung_up(sock: Any) -> bool:
    """Return whether the client has closed the connection, and not only its input."""
    poll = select.poll()
    if sock.fileno() < 0:
        return True  # another task has closed it, so the client is gone
    poll.register(sock.fileno(), 0)  # POLLHUP and POLLERR are always reported
    return bool(poll.poll(0))
