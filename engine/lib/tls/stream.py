"""TLS over any trio stream, with the handshake in a thread.

Use this instead of `trio.SSLStream`, which runs the handshake on the event loop (see handshakes.py for the danger).
"""

import ssl
from contextlib import suppress
from typing import override

import trio

from engine.lib.tls.handshakes import Handshake

HANDSHAKE_READ_BYTES = 4096
READ_BYTES = 32 << 10
"""The most that OpenSSL gets in one turn of the loop. This bounds the time it can spend on records without data."""
WRITE_BYTES = 64 << 10
UNSENT_BYTES_MAX = 16 << 10
"""The limit for replies to key updates, which wait for the next `send_all`."""


class TlsStream(trio.abc.Stream):
    """An encrypted stream. Call `do_handshake` first; then one task may send while another receives.

    A failure of TLS raises `trio.BrokenResourceError`, with the `ssl.SSLError` as its cause. As in Go, renegotiation is
    refused, because it would run a handshake inside a read.

    Args:
        transport: The stream below, which this one closes.
        server_hostname: The name that a server's certificate must have.
        https_compatible: Neither expect nor send close_notify, as is usual for HTTP clients.
    """

    def __init__(
        self,
        transport: trio.abc.Stream,
        context: ssl.SSLContext,
        *,
        server_side: bool = False,
        server_hostname: str | None = None,
        https_compatible: bool = False,
    ) -> None:
        context.options |= ssl.OP_NO_RENEGOTIATION
        self.transport = transport
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self.ssl_object = context.wrap_bio(self._incoming, self._outgoing, server_side, server_hostname)
        self._https_compatible = https_compatible
        self._is_established = False
        self._is_sending = False
        """Stays true if a send was interrupted, because the peer may have received half a record."""

    async def do_handshake(self) -> None:
        """Run the handshake. After an error or a cancellation, the stream can only be closed."""
        try:
            handshake = Handshake(self.ssl_object, self._incoming, _peer_host(self.transport))
            while not await handshake.step():
                await self._flush()
                if data := await self.transport.receive_some(HANDSHAKE_READ_BYTES):
                    self._incoming.write(data)
                else:
                    self._incoming.write_eof()
        except OSError as error:
            with suppress(trio.BrokenResourceError):
                await self._flush()  # the alert that tells the peer why
            raise trio.BrokenResourceError from error
        await self._flush()
        self._is_established = True

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await trio.lowlevel.checkpoint_if_cancelled()
        self._check_established()
        if self._is_sending:
            raise trio.BrokenResourceError("an earlier send did not finish")
        self._is_sending = True
        view = memoryview(data)
        for start in range(0, len(view), WRITE_BYTES):
            try:
                self.ssl_object.write(view[start : start + WRITE_BYTES])
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error
            await self._flush()
        self._is_sending = False

    @override
    async def wait_send_all_might_not_block(self) -> None:
        await self.transport.wait_send_all_might_not_block()

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        await trio.lowlevel.checkpoint()
        self._check_established()
        while self._outgoing.pending <= UNSENT_BYTES_MAX:
            try:
                return self.ssl_object.read(max_bytes or READ_BYTES)
            except ssl.SSLWantReadError:
                pass
            except ssl.SSLZeroReturnError:
                return b""
            except ssl.SSLError as error:
                raise trio.BrokenResourceError from error
            if data := await self.transport.receive_some(READ_BYTES):
                self._incoming.write(data)
            elif self._https_compatible:
                return b""
            else:
                raise trio.BrokenResourceError("the connection ended without close_notify")
        raise trio.BrokenResourceError("the peer asks for new keys too often")

    @override
    async def aclose(self) -> None:
        """Send close_notify if that is possible, without waiting for the peer's, and close the transport."""
        says_goodbye = self._is_established and not self._is_sending and not self._https_compatible
        self._is_established = False
        async with self.transport:
            if says_goodbye:
                with suppress(ssl.SSLError):
                    self.ssl_object.unwrap()
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    await self._flush()

    def _check_established(self) -> None:
        if not self._is_established:
            raise trio.ClosedResourceError("there is no TLS session")

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await self.transport.send_all(self._outgoing.read())


def socket_of(stream: trio.abc.Stream) -> trio.socket.SocketType | None:
    """Return the socket below any number of TLS layers (a proxy adds one), or None if there is no socket."""
    while isinstance(stream, TlsStream):
        stream = stream.transport
    return stream.socket if isinstance(stream, trio.SocketStream) else None


def _peer_host(transport: trio.abc.Stream) -> str:
    sock = socket_of(transport)
    address = sock.getpeername() if sock is not None else None
    return str(address[0]) if isinstance(address, tuple) else ""
