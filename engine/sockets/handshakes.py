"""Runs the steps of TLS handshakes in threads.

OpenSSL decodes the key of each certificate before it checks any trust. A key on a curve of the sender's own choice
takes it a quarter of a second, and one message holds two hundred. So anybody who reaches a port, and any server that
the engine dials, could hold up the event loop for a minute.

Each host gets one thread at a time. Clients and servers have separate limits, so strangers do not delay a pull.
"""

from __future__ import annotations

import ssl
from typing import Any

import trio

THREADS_MAX = 4
"""For the handshakes of clients, and as many for those with servers."""
CLIENT_BYTES_MAX = 32 << 10
"""What a client may send in one handshake. OpenSSL allows 100 kB of certificates, which servers may still send."""

_usual_init, _usual_handshake = trio.SSLStream.__init__, trio.SSLStream._do_handshake


class _Threads:
    """The limits of one side."""

    def __init__(self) -> None:
        self.all = trio.CapacityLimiter(THREADS_MAX)
        self.busy_hosts: dict[str, trio.Event] = {}


_SIDES = trio.lowlevel.RunVar[dict[bool, _Threads]]("threads of handshakes")


class Handshake:
    """One handshake. tls: reads from `incoming`, and must not be used after a cancelled `step`, whose thread goes on.
    host: the other side."""

    def __init__(self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, host: str) -> None:
        self._tls, self._incoming, self._host = tls, incoming, host
        self._received = 0
        _SIDES.set(sides := _SIDES.get({}))
        self._threads = sides.setdefault(tls.server_side, _Threads())

    async def step(self) -> bool:
        """Process what has arrived. Return whether the handshake is complete. Raises ssl.SSLError."""
        self._received += self._incoming.pending
        if self._tls.server_side and self._received > CLIENT_BYTES_MAX:
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, f"the handshake is longer than {CLIENT_BYTES_MAX} bytes")
        limiter: Any = self
        try:
            await trio.to_thread.run_sync(self._tls.do_handshake, abandon_on_cancel=True, limiter=limiter)
        except ssl.SSLWantReadError:
            self._received -= self._incoming.pending  # the next step counts it again
            return False
        return True

    async def acquire_on_behalf_of(self, borrower: object) -> None:
        """With the next method, this is a limiter for trio, which holds it until the thread has ended."""
        busy = self._threads.busy_hosts
        while self._host in busy:
            await busy[self._host].wait()
        busy[self._host] = trio.Event()
        try:
            await self._threads.all.acquire_on_behalf_of(borrower)
        except BaseException:
            busy.pop(self._host).set()
            raise

    def release_on_behalf_of(self, borrower: object) -> None:
        self._threads.all.release_on_behalf_of(borrower)
        self._threads.busy_hosts.pop(self._host).set()


def cover_ssl_streams() -> None:
    """Make each `trio.SSLStream` of this process use `Handshake`, and refuse a second handshake, as Go does. The class
    itself is changed, because httpx makes its own streams and has no hook for them."""
    trio.SSLStream.__init__ = _init  # type: ignore[method-assign,assignment]
    trio.SSLStream._do_handshake = _handshake  # type: ignore[method-assign,assignment]


def _init(stream: Any, transport: trio.abc.Stream, ssl_context: ssl.SSLContext, **options: Any) -> None:
    ssl_context.options |= ssl.OP_NO_RENEGOTIATION
    _usual_init(stream, transport, ssl_context, **options)


async def _handshake(stream: Any) -> None:
    tls, transport = stream._ssl_object, stream.transport_stream
    try:
        handshake = Handshake(tls, stream._incoming, tls.server_hostname or _host_of(transport))
        while not await handshake.step():
            if stream._outgoing.pending:
                await transport.send_all(stream._outgoing.read())
            if data := await transport.receive_some():
                stream._incoming.write(data)
            else:
                stream._incoming.write_eof()
    except BaseException as error:
        stream._state = type(stream._state).BROKEN
        if isinstance(error, OSError):
            raise trio.BrokenResourceError from error
        raise
    await _usual_handshake(stream)  # only sends the last messages


def _host_of(transport: trio.abc.Stream) -> str:
    """Raises OSError."""
    address = transport.socket.getpeername() if isinstance(transport, trio.SocketStream) else ""
    return str(address[0]) if isinstance(address, tuple) else ""
