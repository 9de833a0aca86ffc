"""A SOCKS5 proxy on loopback, through which git makes all of its connections under an egress list.

git follows redirects and the URLs of submodules by itself. The proxy sees each destination as git has parsed it, and
before any look-up. Source: RFC 1928, RFC 1929.
"""

import hmac
import ipaddress
import os
import secrets
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import httpcore
import httpx
import trio

from engine.drivers.interfaces.egress import Guard
from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.sockets.http_backend import NetworkBackend
from engine.lib.sockets.http_transport import open_tunnel
from engine.lib.sockets.proxy_rules import proxy_for

_CONNECTIONS_MAX = 16
"""Further ones wait. git opens up to five to a server."""
_CONNECT_S = 30.0
_CHUNK_BYTES = 1 << 16
_SCHEMES = ("http", "https")
_USE_PASSWORD, _PASSWORD_ACCEPTED = b"\x05\x02", b"\x01\x00"
_CONNECT = b"\x05\x01\x00"
_SUCCEEDED, _FAILED = (bytes((5, status, 0, 1)) + bytes(6) for status in (0, 1))
_ADDRESS_BYTES = {1: 4, 4: 16}
"""The length of an address, by the type of a destination. The remaining type is a name."""
_BROKEN = (OSError, trio.BrokenResourceError, trio.TooSlowError, httpcore.NetworkError)


class GitProxy:
    """Connects its clients to the destinations that a guard admits.

    Attributes:
        failure: Why the last connection that failed was not made. SOCKS cannot tell git.
    """

    def __init__(self, guard: Guard, listener: trio.SocketListener) -> None:
        self._guard = guard
        self._listener = listener
        self._accepting = trio.Lock()
        self._password = secrets.token_hex(16)
        self.failure: DriverError | None = None

    @property
    def environment(self) -> dict[str, str]:
        """The variables for git. The user's name is the scheme, by which the engine chooses its own proxy."""
        port = self._listener.socket.getsockname()[1]
        return {f"{scheme}_proxy": f"socks5h://{scheme}:{self._password}@127.0.0.1:{port}" for scheme in _SCHEMES}

    async def serve(self) -> None:
        """Serve one client after the other, until cancelled."""
        while True:
            try:
                async with self._accepting:
                    client = await self._listener.accept()
            except OSError:  # There is no free descriptor.
                await trio.sleep(1)
                continue
            with suppress(*_BROKEN):
                async with client:
                    await self._serve(client)

    async def _serve(self, client: trio.SocketStream) -> None:
        with trio.fail_after(_CONNECT_S):
            scheme, host, port = await self._handshake(client)
        try:
            server = await self._connect(scheme, host, port)
        except DriverError as error:
            self.failure = error
            await client.send_all(_FAILED)
            return
        try:
            await client.send_all(_SUCCEEDED)
            await _relay(client, server)
        finally:
            await server.aclose()

    async def _handshake(self, client: trio.SocketStream) -> tuple[str, str, int]:
        """Return the scheme, host and port that a client asks for. Raises OSError if it is not git."""
        await _read(client, 1)
        await _read_field(client)
        await client.send_all(_USE_PASSWORD)
        await _read(client, 1)
        scheme = (await _read_field(client)).decode("latin-1")
        if not hmac.compare_digest(await _read_field(client), self._password.encode()):
            raise PermissionError("wrong password")
        await client.send_all(_PASSWORD_ACCEPTED)
        request = await _read(client, 4)
        if not request.startswith(_CONNECT):
            raise PermissionError("unsupported command")
        if request[3] in _ADDRESS_BYTES:
            host = str(ipaddress.ip_address(await _read(client, _ADDRESS_BYTES[request[3]])))
        else:
            host = (await _read_field(client)).decode("ascii", errors="replace")
        return scheme, host, int.from_bytes(await _read(client, 2))

    async def _connect(self, scheme: str, host: str, port: int) -> httpcore.AsyncNetworkStream:
        proxy = proxy_for(scheme, host, port, os.environ)
        addresses = await self._guard.admit(host, port, is_proxied=bool(proxy))
        try:
            if proxy:
                return await open_tunnel(proxy, host, port, _CONNECT_S)
            return await NetworkBackend(addresses=addresses).connect_tcp(host, port, _CONNECT_S)
        except (httpx.TransportError, httpcore.ConnectError, httpcore.ConnectTimeout) as error:
            message = f"dial tcp {host}:{port}: {str(error) or 'i/o timeout'}"
            raise DriverError("git", message, kind=ErrorKind.UNAVAILABLE) from error


@asynccontextmanager
async def git_proxy(guard: Guard) -> AsyncIterator[dict[str, str]]:
    """Run a proxy during the block, and yield the environment variables with which git uses it.

    Raises:
        DriverError: The block has raised one. If a connection has failed, this gives the reason for that instead.
    """
    try:
        sock = trio.socket.from_stdlib_socket(socket.create_server(("127.0.0.1", 0)))
    except OSError as error:
        raise DriverError("git", f"the egress list cannot be enforced: {error}") from error
    with sock:
        proxy = GitProxy(guard, trio.SocketListener(sock))
        async with cancelled_at_exit() as nursery:
            for _ in range(_CONNECTIONS_MAX):
                nursery.start_soon(proxy.serve)
            try:
                yield proxy.environment
            except DriverError as error:
                raise proxy.failure or error from None


async def _relay(client: trio.SocketStream, server: httpcore.AsyncNetworkStream) -> None:
    """Copy in both directions, until one side closes its connection."""

    async def upload() -> None:
        with suppress(*_BROKEN):
            while data := await client.receive_some(_CHUNK_BYTES):
                await server.write(bytes(data))
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(upload)
        with suppress(*_BROKEN):
            while data := await server.read(_CHUNK_BYTES):
                await client.send_all(data)
        nursery.cancel_scope.cancel()


async def _read(client: trio.SocketStream, size: int) -> bytes:
    data = b""
    while len(data) < size:
        if not (part := await client.receive_some(size - len(data))):
            raise ConnectionResetError("the request is incomplete")
        data += part
    return data


async def _read_field(client: trio.SocketStream) -> bytes:
    """Read a length of one byte, and return that many bytes."""
    return await _read(client, (await _read(client, 1))[0])
