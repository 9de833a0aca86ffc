"""Certificates that take OpenSSL seconds to decode hold up no event loop, whichever side shows them."""

import contextlib
import socket
import ssl
import threading
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
import trio

from engine.aggregates.values.swarm.cluster import Role
from engine.lib.sockets.http_transport import HttpTransport
from engine.lib.tls.handshakes import THREADS_MAX, Handshake
from tests.deadlines import DEADLINE_S
from tests.support.parts.hostile_peers import LongestStep, showing, slow_certificate
from tests.support.parts.peer_server import HOST, echoes, keys_of, served


@contextlib.contextmanager
def without_long_steps() -> Iterator[None]:
    trio.lowlevel.add_instrument(steps := LongestStep())
    try:
        yield
    finally:
        trio.lowlevel.remove_instrument(steps)
    assert steps.longest_s < 0.15


def knock(address: tuple[str, int], context: ssl.SSLContext) -> None:
    with contextlib.suppress(OSError), context.wrap_socket(socket.create_connection(address, 60)) as secure:
        secure.recv(1)


async def test_an_unauthenticated_peers_certificates_do_not_hold_up_a_manager(tmp_path: Path) -> None:
    stranger = showing(tmp_path, 4 * slow_certificate(), ssl.PROTOCOL_TLS_CLIENT)
    async with served(keys_of(Role.MANAGER)) as address:
        with without_long_steps():
            await trio.to_thread.run_sync(knock, address, stranger)
        assert await echoes(address, keys_of(Role.WORKER))


async def test_a_servers_certificates_do_not_hold_up_httpx(tmp_path: Path) -> None:
    """Registries, webhooks and plugins are reached in this way."""
    server = showing(tmp_path, 4 * slow_certificate(), ssl.PROTOCOL_TLS_SERVER)

    def answer() -> None:
        with contextlib.suppress(OSError):
            server.wrap_socket(listener.accept()[0], server_side=True).close()

    with socket.create_server((HOST, 0)) as listener:
        client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        async with (
            httpx.AsyncClient(transport=HttpTransport(client_context), timeout=60) as client,
            trio.open_nursery() as tasks,
        ):
            tasks.start_soon(trio.to_thread.run_sync, answer)
            with without_long_steps(), pytest.raises(httpx.ConnectError):
                await client.get(f"https://{HOST}:{listener.getsockname()[1]}")
    assert client_context.options & ssl.OP_NO_RENEGOTIATION  # a second handshake would run inside a read


async def test_a_host_has_one_thread_even_if_its_handshakes_are_cancelled() -> None:
    class Stuck:
        def __init__(self, host: str, *, server_side: bool = True) -> None:
            self.host, self.server_side = host, server_side

        def do_handshake(self) -> None:
            begun.append(self.host)
            if self.host == "stranger":
                over.wait(60)

    begun: list[str] = []
    over = threading.Event()
    for _ in range(THREADS_MAX + 1):
        with trio.move_on_after(0.02):
            await Handshake(Stuck("stranger"), ssl.MemoryBIO(), "stranger").step()
    with trio.fail_after(2 * DEADLINE_S):
        assert await Handshake(Stuck("node"), ssl.MemoryBIO(), "node").step()
        assert await Handshake(Stuck("server", server_side=False), ssl.MemoryBIO(), "stranger").step()
        over.set()
        assert await Handshake(Stuck("later"), ssl.MemoryBIO(), "stranger").step()
    assert sorted(begun) == ["later", "node", "server", "stranger"]
