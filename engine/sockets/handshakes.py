"""Runs the steps of TLS handshakes in threads.

OpenSSL decodes the key of each certificate before it checks any trust. A key on a curve of the sender's own choice
takes it a quarter of a second, and one message holds two hundred. So anybody who reaches a port, and any server that
the engine dials, could hold up the event loop for a minute.

Each host gets one thread at a time. Four kinds have separate limits: incoming and outgoing, between nodes and others.
So strangers do not delay a pull, and a registry does not delay a swarm.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

import trio

THREADS_MAX = 4
"""For each kind."""
CLIENT_BYTES_MAX = 32 << 10
"""A client whose handshake is not complete after this is refused. A server may send OpenSSL's 100 kB."""
READ_BYTES = 4096

_usual_init, _usual_handshake = trio.SSLStream.__init__, trio.SSLStream._do_handshake


class _Threads:
    """The limits of one kind of handshakes."""

    def __init__(self) -> None:
        self.all = trio.CapacityLimiter(THREADS_MAX)
        self.of_host = WeakValueDictionary[str, trio.CapacityLimiter]()


_KINDS = trio.lowlevel.RunVar[dict[tuple[bool, bool], _Threads]]("threads of handshakes")


class Handshake:
    """One handshake. tls: reads from `incoming`, and must not be used after a cancelled `step`, whose thread goes on.
    host: the address of the other side."""

    def __init__(self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, host: str, *, of_nodes: bool = False) -> None:
        self._tls, self._incoming = tls, incoming
        self._received = 0
        _KINDS.set(kinds := _KINDS.get({}))
        threads = kinds.setdefault((of_nodes, tls.server_side), _Threads())
        self._all, self._own = threads.all, threads.of_host.setdefault(host, trio.CapacityLimiter(1))

    async def step(self) -> bool:
        """Process what has arrived, at most a record's length. Return whether the handshake is complete. Raises
        ssl.SSLError."""
        self._received += self._incoming.pending
        limiter: Any = self
        with suppress(ssl.SSLWantReadError):
            await trio.to_thread.run_sync(self._tls.do_handshake, abandon_on_cancel=True, limiter=limiter)
            return True
        if self._tls.server_side and self._received > CLIENT_BYTES_MAX:  # only now: a request may follow the end
            raise ssl.SSLError(ssl.SSL_ERROR_SSL, f"the handshake is longer than {CLIENT_BYTES_MAX} bytes")
        return False

    async def acquire_on_behalf_of(self, borrower: object) -> None:
        """With the next method, this is a limiter for trio, which holds it until the thread has ended."""
        await self._own.acquire_on_behalf_of(borrower)
        try:
            await self._all.acquire_on_behalf_of(borrower)
        except BaseException:
            self._own.release_on_behalf_of(borrower)
            raise

    def release_on_behalf_of(self, borrower: object) -> None:
        self._all.release_on_behalf_of(borrower)
        self._own.release_on_behalf_of(borrower)


def cover_ssl_streams() -> None:
    """Make each `trio.SSLStream` of this process use `Handshake`, and refuse a second handshake, as Go does. The class
    itself is changed, because httpx makes its own streams and has no hook for them. This needs private names of trio,
    whose version pyproject.toml limits."""
    trio.SSLStream.__init__ = _init  # type: ignore[method-assign,assignment]
    trio.SSLStream._do_handshake = _handshake  # type: ignore[method-assign,assignment]


def _init(stream: Any, transport: trio.abc.Stream, ssl_context: ssl.SSLContext, **options: Any) -> None:
    ssl_context.options |= ssl.OP_NO_RENEGOTIATION
    _usual_init(stream, transport, ssl_context, **options)


async def _handshake(stream: Any) -> None:
    tls, transport = stream._ssl_object, stream.transport_stream
    try:
        handshake = Handshake(tls, stream._incoming, _host_of(transport))
        while not await handshake.step():
            if stream._outgoing.pending:
                await transport.send_all(stream._outgoing.read())
            if data := await transport.receive_some(READ_BYTES):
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
    transport = getattr(transport, "transport_stream", transport)  # TLS inside the TLS of a proxy
    address = transport.socket.getpeername() if isinstance(transport, trio.SocketStream) else ""
    return str(address[0]) if isinstance(address, tuple) else ""
