"""A TLS stream directly on a non-blocking socket.

`TlsStream` works over any stream, and takes several turns of the event loop for each message. A commit of a swarm
waits for two messages, so this one takes one turn to receive and, while the kernel has room, none to send.

OpenSSL gets one record in each turn, and never the socket. It reads on until a record has data, so a stranger could
keep it in one call with records that have none, such as changes of keys.
"""

import contextlib
import os
import socket
import ssl
from collections.abc import Iterator
from typing import override

import trio

from engine.lib.tls.handshakes import Handshake

HEAD_BYTES = 5
"""The head of a record: its type, a version, and two bytes with its length (RFC 8446, 5.1)."""
RECORD_BYTES = 16 << 10
TURN_BYTES = 64 << 10
"""Other tasks run after this many bytes were sent."""


class TlsSocket(trio.abc.Stream):
    """An encrypted stream that takes over a connected socket.

    One task may send while another receives. Errors are those of trio's streams. A missing close_notify is an ordinary
    end, because frames carry their length.
    """

    def __init__(self, tcp_socket: trio.socket.SocketType, context: ssl.SSLContext, *, server: bool) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=server)
        self._socket = socket.socket(fileno=tcp_socket.detach())
        self._socket.setblocking(False)
        self._head = b""
        self._missing = 0
        """The head of the record that is arriving, and the number of its missing bytes."""
        self._sending = False
        self._errno = 0
        self._unbroken_bytes = 0

    async def do_handshake(self, host: str) -> bytes:
        """Run the handshake with `host`. After an error or a cancellation, the stream can only be closed.

        Returns:
            The other side's certificate in DER, or b"" if it has shown none.
        """
        handshake = Handshake(self._tls, self._incoming, host, between_nodes=True)
        with self._translated():
            while not await handshake.step():
                await self._flush()
                await self._take_record()
            await self._flush()
            return self._tls.getpeercert(binary_form=True) or b""

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._sending:
            raise trio.BrokenResourceError("an earlier message was not sent to its end")
        self._sending = True
        rest = memoryview(data)
        with self._translated():
            while rest:
                sent = self._tls.write(rest[:RECORD_BYTES])
                await self._flush()
                rest = rest[sent:]
                self._unbroken_bytes += sent
                if self._unbroken_bytes >= TURN_BYTES:
                    self._unbroken_bytes = 0
                    await trio.lowlevel.cancel_shielded_checkpoint()
        self._sending = False

    @override
    async def wait_send_all_might_not_block(self) -> None:
        with self._translated():
            await trio.lowlevel.wait_writable(self._socket)

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        with self._translated():
            while self._outgoing.pending <= RECORD_BYTES:  # replies to requests for new keys go with the next message
                try:
                    if self._tls.pending():
                        await trio.lowlevel.checkpoint()
                    else:
                        await self._take_record()
                    return self._tls.read(min(max_bytes or RECORD_BYTES, RECORD_BYTES))
                except ssl.SSLWantReadError:
                    pass
                except EOFError, ssl.SSLZeroReturnError:
                    return b""
        raise trio.BrokenResourceError("the peer asks for new keys too often")

    async def _take_record(self) -> None:
        """Give OpenSSL what has arrived of one record. Raises EOFError and OSError."""
        if self._socket.fileno() < 0:
            await trio.lowlevel.checkpoint()
        else:
            await trio.lowlevel.wait_readable(self._socket)
        with contextlib.suppress(BlockingIOError):
            while len(self._head) < HEAD_BYTES:
                self._head += self._take(HEAD_BYTES - len(self._head))
                self._missing = int.from_bytes(self._head[3:], "big")
            while self._missing:
                self._missing -= len(self._take(self._missing))
            self._head = b""

    def _take(self, size: int) -> bytes:
        if not (data := self._socket.recv(size)):
            raise OSError(self._errno, os.strerror(self._errno)) if self._errno else EOFError("it was closed")
        self._incoming.write(data)
        return data

    async def _flush(self) -> None:
        rest = memoryview(self._outgoing.read())
        while rest:
            try:
                rest = rest[self._socket.send(rest) :]
            except BlockingIOError:
                await trio.lowlevel.wait_writable(self._socket)

    @contextlib.contextmanager
    def _translated(self) -> Iterator[None]:
        if self._socket.fileno() < 0:
            raise trio.ClosedResourceError("it was closed here")
        try:
            yield
        except (OSError, EOFError, trio.BusyResourceError) as error:
            if isinstance(error, ssl.SSLError):
                with contextlib.suppress(OSError):
                    self._socket.send(self._outgoing.read())  # the alert that tells the other side why
            elif isinstance(error, OSError):
                # The kernel reports an error only once, maybe to the sender. Receivers tell a lost host by it.
                self._errno = self._errno or error.errno or 0
            raise trio.BrokenResourceError(str(error)) from error

    @override
    async def aclose(self) -> None:
        if self._socket.fileno() >= 0:
            trio.lowlevel.notify_closing(self._socket)
            self._socket.close()
        await trio.lowlevel.checkpoint()
