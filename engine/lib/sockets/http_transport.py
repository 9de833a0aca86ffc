"""The transport of the engine's httpx clients.

httpx's own transport cannot be given a network backend, so it would run TLS handshakes on the event loop. This one uses
the same pools of httpcore with `NetworkBackend`, and chooses proxies by Docker's rules.
"""

import os
import ssl
from collections.abc import AsyncIterable, AsyncIterator, Iterator, Sequence
from contextlib import contextmanager
from typing import override

import httpcore
import httpx

from engine.lib.sockets.http_backend import NetworkBackend, Subnet
from engine.lib.sockets.proxy_rules import proxy_for
from engine.lib.tls.contexts import client_context

IDLE_CONNECTIONS_MAX = 4
IDLE_S = 30.0
_ERRORS: dict[type[Exception], type[httpx.TransportError]] = {
    httpcore.ConnectTimeout: httpx.ConnectTimeout,
    httpcore.ReadTimeout: httpx.ReadTimeout,
    httpcore.WriteTimeout: httpx.WriteTimeout,
    httpcore.PoolTimeout: httpx.PoolTimeout,
    httpcore.ConnectError: httpx.ConnectError,
    httpcore.ReadError: httpx.ReadError,
    httpcore.WriteError: httpx.WriteError,
    httpcore.UnsupportedProtocol: httpx.UnsupportedProtocol,
    httpcore.LocalProtocolError: httpx.LocalProtocolError,
    httpcore.RemoteProtocolError: httpx.RemoteProtocolError,
}


class TunnelRefusedError(httpx.ProxyError):
    """A proxy has answered CONNECT with this HTTP `status`."""

    def __init__(self, status: int) -> None:
        super().__init__(f"the proxy has answered with status {status} {httpx.codes.get_reason_phrase(status)}".strip())
        self.status = status


class HttpTransport(httpx.AsyncBaseTransport):
    """Pass this as `transport` to every `httpx.AsyncClient`.

    Args:
        tls: The settings for servers. None to trust the host's authorities.
        subnets: If there are any, direct connections go only to addresses in them.
        addresses: If there are any, direct connections go to them, and no name is looked up.
    """

    def __init__(
        self, tls: ssl.SSLContext | None = None, subnets: Sequence[Subnet] = (), addresses: Sequence[str] = ()
    ) -> None:
        self._direct = NetworkBackend(subnets, addresses)
        self._tls = tls or client_context()
        self._pools: dict[str, httpcore.AsyncConnectionPool] = {}
        """The pools by the URL of the proxy; "" for direct connections."""

    @override
    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        url = request.url
        assert isinstance(request.stream, httpx.AsyncByteStream)
        core_request = httpcore.Request(
            request.method,
            httpcore.URL(scheme=url.raw_scheme, host=url.raw_host, port=url.port, target=url.raw_path),
            headers=request.headers.raw,
            content=request.stream,
            extensions=request.extensions,
        )
        pool = self._pool(proxy_for(url.scheme, url.raw_host.decode("ascii"), url.port, os.environ))
        with _translated():
            response = await pool.handle_async_request(core_request)
        return httpx.Response(
            response.status, headers=response.headers, stream=_Body(response), extensions=response.extensions
        )

    @override
    async def aclose(self) -> None:
        while self._pools:
            _, pool = self._pools.popitem()
            await pool.aclose()

    def _pool(self, proxy_url: str) -> httpcore.AsyncConnectionPool:
        if proxy_url not in self._pools:
            self._pools[proxy_url] = httpcore.AsyncConnectionPool(
                ssl_context=self._tls,
                proxy=_proxy(proxy_url) if proxy_url else None,
                max_connections=None,
                max_keepalive_connections=IDLE_CONNECTIONS_MAX,
                keepalive_expiry=IDLE_S,
                network_backend=NetworkBackend() if proxy_url else self._direct,
            )
        return self._pools[proxy_url]


class _Body(httpx.AsyncByteStream):
    def __init__(self, response: httpcore.Response) -> None:
        self._response = response

    @override
    async def __aiter__(self) -> AsyncIterator[bytes]:
        assert isinstance(self._response.stream, AsyncIterable)
        with _translated():
            async for chunk in self._response.stream:
                yield chunk

    @override
    async def aclose(self) -> None:
        await self._response.aclose()


async def open_tunnel(proxy_url: str, host: str, port: int, timeout_s: float) -> httpcore.AsyncNetworkStream:
    """Connect to a host with an HTTP proxy's method CONNECT. Raises httpx.TransportError."""
    proxy = _proxy(proxy_url)
    target = (f"[{host}]:{port}" if ":" in host else f"{host}:{port}").encode()
    headers = [(b"Host", target), *proxy.headers]
    url = httpcore.URL(scheme=proxy.url.scheme, host=proxy.url.host, port=proxy.url.port, target=target)
    timeouts = dict.fromkeys(("connect", "read", "write"), timeout_s)
    connection = httpcore.AsyncHTTPConnection(url.origin, proxy.ssl_context, network_backend=NetworkBackend())
    with _translated():
        response = await connection.handle_async_request(
            httpcore.Request("CONNECT", url, headers=headers, extensions={"timeout": timeouts})
        )
    if not httpx.codes.is_success(response.status):
        await connection.aclose()
        raise TunnelRefusedError(response.status)
    stream: httpcore.AsyncNetworkStream = response.extensions["network_stream"]
    return stream


def _proxy(url: str) -> httpcore.Proxy:
    """Parse a proxy's URL. The error does not quote it, because it may contain a password."""
    try:
        proxy = httpx.Proxy(url)
    except ValueError, httpx.InvalidURL:
        raise httpx.ProxyError("the address of the proxy is invalid") from None
    if proxy.url.scheme not in ("http", "https"):
        raise httpx.ProxyError(f"a proxy with the scheme {proxy.url.scheme} is not supported")
    tls = client_context() if proxy.url.scheme == "https" else None
    return httpcore.Proxy(str(proxy.url), auth=proxy.raw_auth, ssl_context=tls)


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except httpcore.ProxyError as error:  # httpcore has the status only in its message: "407 Proxy Authentication ..."
        raise TunnelRefusedError(int(str(error).partition(" ")[0])) from error
    except tuple(_ERRORS) as error:
        raise _ERRORS[type(error)](str(error)) from error
