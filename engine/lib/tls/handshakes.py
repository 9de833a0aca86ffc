"""Runs the steps of TLS handshakes in threads.

OpenSSL decodes the key of each certificate before it checks any trust. A key on a curve of the sender's own choice
takes it a quarter of a second, and one message holds two hundred. So anybody who reaches a port, and any server that
the engine dials, could hold up the event loop for a minute.

Each host gets one thread at a time. Four kinds have separate limits: incoming and outgoing, between nodes and others.
So strangers do not delay a pull, and a registry does not delay a swarm.
"""

import ssl
from contextlib import suppress
from typing import Any
from weakref import WeakValueDictionary

import trio

from engine.lib.concurrency.quotas import host_of

THREADS_MAX = 4
"""The threads for each kind of handshake."""
CLIENT_BYTES_MAX = 32 << 10
"""A client whose handshake is not complete after this is refused. A server may send OpenSSL's 100 kB."""
NO_COMPRESSED_CERTIFICATES = 1 << 33
"""SSL_OP_NO_RX_CERTIFICATE_COMPRESSION of OpenSSL 3.2, for which `ssl` has no name. A server needs this option, because
compressed certificates would get round CLIENT_BYTES_MAX."""


class _Threads:
    """The limits of one kind of handshakes."""

    def __init__(self) -> None:
        self.all = trio.CapacityLimiter(THREADS_MAX)
        self.by_host = WeakValueDictionary[bytes, trio.CapacityLimiter]()


_KINDS = trio.lowlevel.RunVar[dict[tuple[bool, bool], _Threads]]("threads of handshakes")


class Handshake:
    """One TLS handshake.

    Args:
        tls: Must not be used after a cancelled `step`, whose thread goes on.
        incoming: The buffer from which `tls` reads.
        host: The address of the other side.
        between_nodes: Whether this is a connection between the nodes of a swarm.
    """

    def __init__(self, tls: ssl.SSLObject, incoming: ssl.MemoryBIO, host: str, *, between_nodes: bool = False) -> None:
        self._tls = tls
        self._incoming = incoming
        self._received = 0
        kinds = _KINDS.get({})
        _KINDS.set(kinds)
        threads = kinds.setdefault((between_nodes, tls.server_side), _Threads())
        self._kind_limiter = threads.all
        self._host_limiter = threads.by_host.setdefault(host_of(host), trio.CapacityLimiter(1))

    async def step(self) -> bool:
        """Process what has arrived, at most the length of a record.

        Returns:
            Whether the handshake is complete.

        Raises:
            ssl.SSLError: The handshake has failed or is too long.
        """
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
        await self._host_limiter.acquire_on_behalf_of(borrower)
        try:
            await self._kind_limiter.acquire_on_behalf_of(borrower)
        except BaseException:
            self._host_limiter.release_on_behalf_of(borrower)
            raise

    def release_on_behalf_of(self, borrower: object) -> None:
        self._kind_limiter.release_on_behalf_of(borrower)
        self._host_limiter.release_on_behalf_of(borrower)
