"""The connections of the engine's HTTP clients: httpcore's network interface on trio, with `TlsStream` for TLS."""

import ipaddress
import math
import ssl
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import override

import httpcore
import trio

from engine.lib.tls.stream import TlsStream, socket_of

Subnet = ipaddress.IPv4Network | ipaddress.IPv6Network


class NetworkBackend(httpcore.AsyncNetworkBackend):
    """Pass this as `network_backend` to every pool of httpcore.

    Args:
        subnets: If there are any, TCP connections go only to addresses in them.
        addresses: If there are any, TCP connections go to them, and no name is looked up.
    """

    def __init__(self, subnets: Sequence[Subnet] = (), addresses: Sequence[str] = ()) -> None:
        self._subnets = subnets
        self._addresses = addresses

    @override
    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,
        local_address: str | None = None,
        socket_options: Iterable[httpcore.SOCKET_OPTION] | None = None,
    ) -> httpcore.AsyncNetworkStream:
        assert not socket_options
        with _translated(timeout, httpcore.ConnectTimeout, httpcore.ConnectError):
            candidates = await self._allowed_addresses(host, port) if self._subnets else [host]
            *alternatives, last = self._addresses or candidates
            for address in alternatives:
                with suppress(OSError):
                    return _NetworkStream(await trio.open_tcp_stream(address, port, local_address=local_address))
            return _NetworkStream(await trio.open_tcp_stream(last, port, local_address=local_address))

    async def _allowed_addresses(self, host: str, port: int) -> list[str]:
        answers = await trio.socket.getaddrinfo(host, port, type=trio.socket.SOCK_STREAM)
        addresses = (ipaddress.ip_address(answer[4][0]) for answer in answers)
        allowed = [str(address) for address in addresses if any(address in subnet for subnet in self._subnets)]
        if not allowed:
            raise httpcore.ConnectError(f"{host} no longer has an address in an insecure range")
        return allowed

    @override
    async def connect_unix_socket(
        self,
        path: str,
        timeout: float | None = None,
        socket_options: Iterable[httpcore.SOCKET_OPTION] | None = None,
    ) -> httpcore.AsyncNetworkStream:
        assert not socket_options
        with _translated(timeout, httpcore.ConnectTimeout, httpcore.ConnectError):
            return _NetworkStream(await trio.open_unix_socket(path))

    @override
    async def sleep(self, seconds: float) -> None:
        await trio.sleep(seconds)


class _NetworkStream(httpcore.AsyncNetworkStream):
    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream

    @override
    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        with _translated(timeout, httpcore.ReadTimeout, httpcore.ReadError):
            return bytes(await self._stream.receive_some(max_bytes))

    @override
    async def write(self, buffer: bytes, timeout: float | None = None) -> None:
        if buffer:
            with _translated(timeout, httpcore.WriteTimeout, httpcore.WriteError):
                await self._stream.send_all(buffer)

    @override
    async def aclose(self) -> None:
        await self._stream.aclose()

    @override
    async def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,
    ) -> httpcore.AsyncNetworkStream:
        try:
            with _translated(timeout, httpcore.ConnectTimeout, httpcore.ConnectError):
                secure = TlsStream(self._stream, ssl_context, server_hostname=server_hostname, https_compatible=True)
                await secure.do_handshake()
        except BaseException:
            await trio.aclose_forcefully(self._stream)
            raise
        return _NetworkStream(secure)

    @override
    def get_extra_info(self, info: str) -> object:
        if info == "ssl_object" and isinstance(self._stream, TlsStream):
            return self._stream.ssl_object
        if info == "is_readable" and (sock := socket_of(self._stream)) is not None:
            return sock.is_readable()  # the pool drops an idle connection that the server has closed
        return None


@contextmanager
def _translated(timeout_s: float | None, on_timeout: type[Exception], on_failure: type[Exception]) -> Iterator[None]:
    """Apply a timeout, and raise httpcore's errors instead of trio's."""
    try:
        with trio.fail_after(math.inf if timeout_s is None else timeout_s):
            yield
    except trio.TooSlowError as error:
        raise on_timeout(error) from error
    except (trio.BrokenResourceError, trio.ClosedResourceError, OSError) as error:
        raise on_failure(error) from error
