"""TLS on tcp listeners.

A TLS session cannot be passed to another process, but a hijacked connection must be. So this module terminates TLS and
relays the decrypted bytes to a socket pair, whose other end is served like any connection. Does not know: HTTP.
"""

import contextlib
import logging
import ssl
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable
from pathlib import Path
from typing import Any

import trio
from cryptography import x509

from engine.api.http.connection import LINGER_S, READ_BYTES
from engine.api.http.peer import Peer
from engine.config.daemon import ConfigError, DaemonConfig
from engine.lib.concurrency.quotas import client_of
from engine.lib.sockets.closing import half_close_and_drain, reset_on_close
from engine.lib.tls.handshakes import NO_COMPRESSED_CERTIFICATES
from engine.lib.tls.stream import TlsStream

logger = logging.getLogger("ishmael.tls")
HANDSHAKE_S = 10.0
HANDSHAKES_MAX = 256
"""A further handshake ends the oldest of the host that has most, so that a silent attacker cannot keep clients out."""
WARNING_INTERVAL_S = 1.0
_NOT_HTTPS = b"HTTP/1.0 400 Bad Request\r\n\r\nClient sent an HTTP request to an HTTPS server.\n"
"""The answer of Go's server, which the CLI prints."""
_DISCONNECTS = (trio.BrokenResourceError, trio.ClosedResourceError, OSError)


def server_context(config: DaemonConfig) -> ssl.SSLContext:
    """Read certificate, key and authority. Raises ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.options |= NO_COMPRESSED_CERTIFICATES
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")
    context.set_alpn_protocols(["http/1.1"])
    try:
        # Without a password, OpenSSL would ask for one on the terminal.
        context.load_cert_chain(config.tlscert, config.tlskey, password="")
    except OSError as error:
        files = f'cert: "{config.tlscert}", key: "{config.tlskey}"'
        raise ConfigError(f"invalid TLS configuration: could not load X509 key pair ({files}): {error}") from error
    if config.tlsverify:
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # As in Go, the authority need not be a root.
        try:
            context.load_verify_locations(config.tlscacert)
        except OSError as error:
            message = f'could not read CA certificate "{config.tlscacert}": {error}'
            raise ConfigError(f"invalid TLS configuration: {message}") from error
    return context


def _validities(config: DaemonConfig) -> dict[str, tuple[int, int]]:
    """Return the period of validity of each certificate file.

    A chain is valid until its first certificate expires, and a list of authorities until its last one does.
    """
    validities = {}
    for path, choose in ((config.tlscert, min), (config.tlscacert if config.tlsverify else "", max)):
        with contextlib.suppress(OSError, ValueError):  # OpenSSL accepts more formats.
            certificates = x509.load_pem_x509_certificates(Path(path).read_bytes())
            decisive = choose(certificates, key=lambda certificate: certificate.not_valid_after_utc)
            start = decisive.not_valid_before_utc
            end = decisive.not_valid_after_utc
            validities[path] = int(start.timestamp()) * 10**9, int(end.timestamp()) * 10**9
    return validities


class TlsTerminator:
    """Ends the TLS of all tcp listeners. `load` comes before the first connection."""

    def __init__(self, config: DaemonConfig) -> None:
        self._config = config
        self._context: ssl.SSLContext
        self._handshakes: dict[trio.CancelScope, Hashable] = {}
        self._quiet_until = 0.0
        self.validities: dict[str, tuple[int, int]] = {}
        """The start and the end (ns) of the certificates in use, by the path of their file."""

    def load(self) -> None:
        """Read the files for new connections. Raises ConfigError; the former certificates then stay in use."""
        self._context = server_context(self._config)
        self.validities = _validities(self._config)

    async def serve(
        self, stream: trio.SocketStream, handle: Callable[[trio.SocketStream, Peer], Awaitable[None]]
    ) -> None:
        """Call `handle` with the plain side of a connection, and relay until every process has closed that side."""
        with stream.socket, contextlib.suppress(*_DISCONNECTS):
            peer = Peer.of(stream.socket)
            secure = TlsStream(stream, self._context, server_side=True)
            if not await self._handshake(secure, stream, peer):
                return
            # The relay ends with the engine, and Go takes a connection that ends without close_notify for complete.
            reset_on_close(stream.socket, enabled=True)
            relay_end, server_end = trio.socket.socketpair()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(handle, trio.SocketStream(server_end), peer)
                with relay_end, contextlib.suppress(*_DISCONNECTS):
                    await _relay(secure, trio.SocketStream(relay_end))
                    await _close(secure, stream)

    async def _handshake(self, secure: TlsStream, stream: trio.SocketStream, peer: Peer) -> bool:
        """Return whether the client is admitted, and add its certificate to `peer`."""
        if len(self._handshakes) >= HANDSHAKES_MAX:
            counts = Counter(self._handshakes.values())
            oldest = max(self._handshakes, key=lambda scope: counts[self._handshakes[scope]])
            del self._handshakes[oldest]
            oldest.cancel()
        with trio.move_on_after(HANDSHAKE_S) as scope:
            self._handshakes[scope] = client_of(stream)
            try:
                await secure.do_handshake()
            except trio.BrokenResourceError as error:
                if trio.current_time() >= self._quiet_until:
                    self._quiet_until = trio.current_time() + WARNING_INTERVAL_S
                    logger.warning("TLS handshake error from %s: %s", peer.address, error.__cause__)
                if getattr(error.__cause__, "reason", "") == "HTTP_REQUEST":
                    await stream.send_all(_NOT_HTTPS)
                await half_close_and_drain(stream.socket)  # so that the client reads the alert
                return False
            finally:
                self._handshakes.pop(scope, None)
            if certificate := secure.ssl_object.getpeercert(binary_form=True):
                details: Any = secure.ssl_object.getpeercert()
                names = [value for part in details["subject"] for key, value in part if key == "commonName"]
                peer.certificate = ssl.DER_cert_to_PEM_cert(certificate)
                peer.common_name = names[-1] if names else ""
            return True
        return False


async def _relay(secure: TlsStream, decrypted: trio.SocketStream) -> None:
    """Copy in both directions. The client's close_notify ends only its input, as `docker run -i` needs it."""

    async def copy_input() -> None:
        try:
            while data := await secure.receive_some(READ_BYTES):
                with contextlib.suppress(*_DISCONNECTS):  # the response may still be on its way
                    await decrypted.send_all(data)
        except _DISCONNECTS:
            nursery.cancel_scope.cancel()
        with contextlib.suppress(*_DISCONNECTS):
            await decrypted.send_eof()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(copy_input, name="TLS input")
        try:
            while data := await decrypted.receive_some(READ_BYTES):
                await secure.send_all(data)
        except _DISCONNECTS:
            nursery.cancel_scope.relative_deadline = LINGER_S  # for the input that the client has sent before it left
        else:
            nursery.cancel_scope.cancel()


async def _close(secure: TlsStream, stream: trio.SocketStream) -> None:
    reset_on_close(stream.socket, enabled=False)
    with stream.socket.dup() as duplicate:
        with trio.move_on_after(HANDSHAKE_S):
            await secure.aclose()
        await half_close_and_drain(duplicate)
