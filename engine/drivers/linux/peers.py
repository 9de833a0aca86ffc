"""TLS 1.3 over TCP between the nodes of a cluster. Implements engine/drivers/interfaces/peers.py.

Names in certificates are not compared with addresses, because nodes may move, and the root signs only for one cluster.
"""

import os
import socket
import ssl
from collections.abc import Callable

import trio

from engine.drivers.interfaces.peers import LOST_S, Caller, Channel, Credentials, PeerGone, PeerListener
from engine.drivers.linux.supervisor import kernel
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.sockets.accepting import accept_forever
from engine.lib.tls.handshakes import NO_COMPRESSED_CERTIFICATES
from engine.lib.tls.socket_stream import TlsSocket

UNTIMELY = (9, 10)
"""OpenSSL's codes for a certificate that is not valid yet, or no longer."""
CLOCKS = ". Check that the clocks of both nodes are correct"
PROBE_S = 1
"""The kernel probes an idle connection this often, so that one which only receives also notices a lost machine."""


class TlsNetwork:
    """See `PeerNetwork`."""

    def __init__(self) -> None:
        self._client = Handshakes(server=False)

    async def listen(self, host: str, port: int) -> PeerListener:
        try:
            return _Listener((await trio.open_tcp_listeners(port, host=host))[0])
        except OSError as error:
            message = f"listen tcp {host}:{port}: bind: {(error.strerror or str(error)).lower()}"
            raise DriverError(
                "listen for other nodes", message, kind=ErrorKind.SYSTEM, errno=error.errno or 0
            ) from error

    async def connect(self, host: str, port: int, credentials: Credentials) -> Channel:
        try:
            stream = await trio.open_tcp_stream(host, port)
        except (OSError, UnicodeError) as error:
            cause = error.__cause__ or error
            if isinstance(cause, BaseExceptionGroup):
                cause = cause.exceptions[0]
            number = getattr(cause, "errno", None) or 0  # a resolver's numbers are negative
            reason = os.strerror(number).lower() if number > 0 else cause
            raise PeerGone(f"{host}:{port} cannot be reached: {reason}") from error
        return await self._client.secure(stream, credentials)


class Handshakes:
    """One side of handshakes. Keeps the context of the last credentials, which takes milliseconds to make."""

    def __init__(self, *, server: bool) -> None:
        self._server = server
        self._last: tuple[Credentials, ssl.SSLContext] | None = None

    async def secure(self, stream: trio.SocketStream, credentials: Credentials) -> Channel:
        """Shake hands. On failure, close the stream and raise PeerGone."""
        owner: trio.abc.Stream = stream
        try:
            if self._last is None or self._last[0] != credentials:
                self._last = credentials, _context(credentials, server=self._server)
            local = stream.socket.getsockname()[0]
            remote = stream.socket.getpeername()[0]
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(LOST_S * 1000))
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, PROBE_S)
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_S)
            owner = secure = TlsSocket(stream.socket, self._last[1], server=self._server)
            return Channel(secure, await secure.do_handshake(remote), local, remote)
        except BaseException as error:
            await trio.aclose_forcefully(owner)
            if isinstance(error, trio.BrokenResourceError | OSError):
                cause = error.__cause__ or error
                hint = CLOCKS if getattr(cause, "verify_code", 0) in UNTIMELY else ""
                raise PeerGone(f"no secure connection: {cause}{hint}") from error
            raise


class _Listener:
    def __init__(self, listener: trio.SocketListener) -> None:
        self._listener = listener
        self.port: int = listener.socket.getsockname()[1]

    async def serve(self, begin: Callable[[Caller], object]) -> None:
        handshakes = Handshakes(server=True)
        await accept_forever(self._listener, Bulkhead("other nodes"), lambda stream: begin(_Caller(stream, handshakes)))

    async def aclose(self) -> None:
        await self._listener.aclose()


class _Caller:
    def __init__(self, stream: trio.SocketStream, handshakes: Handshakes) -> None:
        self._stream = stream
        self._handshakes = handshakes
        try:
            self.host = str(stream.socket.getpeername()[0])
        except OSError:
            self.host = ""

    async def handshake(self, credentials: Credentials) -> Channel:
        stream = self._stream
        del self._stream  # The caller is kept as long as its connection, and a manager has thousands.
        return await self._handshakes.secure(stream, credentials)


def _context(credentials: Credentials, *, server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.options |= NO_COMPRESSED_CERTIFICATES
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    if credentials.roots:
        context.load_verify_locations(cadata="".join(credentials.roots))
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # a user's root may be an intermediate of another CA
    if server:
        context.verify_mode = ssl.CERT_OPTIONAL
        context.num_tickets = 0  # sessions are not resumed, and tickets would block a client that reads nothing
    elif not credentials.roots:
        context.verify_mode = ssl.CERT_NONE
    if credentials.key:
        # OpenSSL reads keys only from files, so this one is in memory and private.
        with os.fdopen(kernel.memfd_create("certificate"), "wb", buffering=0) as file:
            file.write(credentials.key + credentials.certificate)
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
    return context
