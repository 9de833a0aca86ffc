"""What one client can make a listener hold, and for how long. Other clients are served meanwhile."""

import socket
import struct
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, cast

import h2.connection
import h2.events
import pytest
import trio
import trio.testing
from quart import Response

from engine.api.http.app import Route
from engine.api.http.listener import serve_api
from engine.api.http.request import EngineRequest, request
from engine.builder.session.sessions import Sessions
from engine.lib.concurrency.quotas import Limits, Quotas, host_of
from engine.lib.rpc.http2 import Connection, Stream
from tests.unit.api.harness import small_app, store

PING = b"GET /_ping HTTP/1.1\r\nHost: localhost\r\n\r\n"
UNFINISHED = b"GET /_ping HTTP/1.1\r\nHost: localhost\r\nX-Long: "
WAIT = b"GET /wait HTTP/1.1\r\nHost: localhost\r\n\r\n"


class Listener:
    """A TCP listener, whose clients differ by their loopback addresses."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.streams: list[trio.SocketStream] = []
        self.waiting = trio.Semaphore(0)

    async def send(self, data: bytes, client: int = 1) -> trio.SocketStream:
        sock = trio.socket.socket()
        await sock.bind((f"127.0.0.{client}", 0))
        await sock.connect(("127.0.0.1", self.port))
        self.streams.append(stream := trio.SocketStream(sock))
        with suppress(trio.BrokenResourceError):
            await stream.send_all(data)
        return stream

    async def ping(self, client: int) -> bytes:
        return await status_of(await self.send(PING, client))


async def status_of(stream: trio.SocketStream) -> bytes:
    """Return the status of the next response; nothing if the connection has ended."""
    with suppress(trio.BrokenResourceError):
        return (await stream.receive_some())[9:12]
    return b""


async def until_closed(stream: trio.SocketStream) -> None:
    with suppress(trio.BrokenResourceError):
        while await stream.receive_some():
            pass


async def first_status(streams: list[trio.SocketStream]) -> bytes:
    sender, receiver = trio.open_memory_channel[bytes](len(streams))

    async def read(stream: trio.SocketStream) -> None:
        sender.send_nowait(await status_of(stream))

    async with trio.open_nursery() as nursery:
        for stream in streams:
            nursery.start_soon(read, stream)
        status = await receiver.receive()
        nursery.cancel_scope.cancel()
    return status


@asynccontextmanager
async def listening(limits: Limits) -> AsyncIterator[Listener]:
    app = small_app(store())

    @app.get("/wait")
    async def wait() -> None:
        listener.waiting.release()
        await trio.sleep_forever()

    @app.put("/whole")
    async def respond() -> Response:
        return Response(str(len(await request.body)))

    with socket.create_server(("127.0.0.1", 0)) as sock, trio.fail_after(60):
        listener = Listener(sock.getsockname()[1])
        async with trio.open_nursery() as nursery:
            await nursery.start(lambda task_status: serve_api(app, [sock], limits=limits, task_status=task_status))
            yield listener
            for stream in listener.streams:
                await stream.aclose()
            nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    "start",
    [UNFINISHED, b"PUT /whole HTTP/1.1\r\nHost: localhost\r\nContent-Length: 999999\r\n\r\n"],
    ids=["heads", "bodies"],
)
async def test_unfinished_requests_are_charged_to_their_client(start: bytes) -> None:
    async with listening(Limits(client_memory_bytes=1 << 20)) as listener:
        streams = [await listener.send(start + b"a" * 300_000) for _ in range(4)]
        assert await first_status(streams) == b"429"
        assert await listener.ping(client=1) == b"200"
        assert await status_of(await listener.send(UNFINISHED + b"a" * 900_000 + b"\r\n\r\n", client=2)) == b"200"


async def test_finished_requests_cost_nothing() -> None:
    async with listening(Limits(client_memory_bytes=1 << 20)) as listener:
        for _ in range(6):
            assert await status_of(await listener.send(UNFINISHED + b"a" * 300_000 + b"\r\n\r\n")) == b"200"


@pytest.mark.parametrize("end", [b"", b"\r\n"])
async def test_the_number_of_headers_is_limited(end: bytes) -> None:
    async with listening(Limits()) as listener:
        assert await status_of(await listener.send(UNFINISHED + b"a:b\r\n" * 2000 + end)) == b"431"


async def test_a_client_with_too_many_requests_is_refused_and_others_are_not() -> None:
    async with listening(Limits(client_connections=3)) as listener:
        for _ in range(3):
            await listener.send(WAIT)
            await listener.waiting.acquire()
        assert await status_of(await listener.send(b"")) == b"429"
        assert await listener.ping(client=2) == b"200"


async def test_a_full_listener_takes_a_connection_from_the_client_that_has_most() -> None:
    async with listening(Limits(connections=4)) as listener:
        modest = await listener.send(b"", client=2)
        oldest, *_ = [await listener.send(b"") for _ in range(10)]
        await until_closed(oldest)
        assert await listener.ping(client=3) == b"200"
        await modest.send_all(PING)
        assert await status_of(modest) == b"200"


@pytest.mark.parametrize(
    ("limits", "data"),
    [
        (Limits(first_request_s=0.1), b""),
        (Limits(head_s=0.1), UNFINISHED),
        (Limits(head_s=0.1), PING + UNFINISHED),
        (Limits(idle_s=0.1), PING),
        (Limits(request_s=0.1), WAIT),
    ],
    ids=["silent", "head", "second head", "idle", "request"],
)
async def test_a_connection_ends_at_its_deadline(limits: Limits, data: bytes) -> None:
    async with listening(limits) as listener:
        await until_closed(await listener.send(data))


async def test_streams_of_http2_are_charged_to_their_client() -> None:
    client = h2.connection.H2Connection()
    client.initiate_connection()
    for number in range(1, 80, 2):
        headers = [(":method", "GET"), (":path", "/wait"), (":scheme", "http"), (":authority", "localhost")]
        client.send_headers(number, headers, end_stream=True)
    async with listening(Limits(client_memory_bytes=1 << 20)) as listener:
        stream = await listener.send(client.data_to_send())
        while data := await stream.receive_some():
            if any(isinstance(event, h2.events.StreamReset) for event in client.receive_data(data)):
                break
        assert listener.waiting.value < 32
        assert await listener.ping(client=2) == b"200"


@pytest.mark.parametrize("as_trailers", [False, True])
async def test_compressed_headers_of_http2_cost_little_memory(as_trailers: bool) -> None:
    """Each repetition of a header takes one byte on the wire."""
    request = [(b":method", b"GET"), (b":path", b"/wait"), (b":scheme", b"http"), (b":authority", b"localhost")]
    repeated = [(b"x-long", b"\xff" * 3000)] * 300
    client = h2.connection.H2Connection()
    client.initiate_connection()
    async with listening(Limits(client_memory_bytes=2 << 20)) as listener:
        stream = await listener.send(client.data_to_send())
        while not client.remote_settings.max_header_list_size:
            client.receive_data(await stream.receive_some())
        for number in range(1, 80, 2):
            client.send_headers(number, request if as_trailers else request + repeated)
            if as_trailers:
                client.send_headers(number, repeated, end_stream=True)
        client.ping(b"the last")
        tracemalloc.start()
        try:
            await stream.send_all(client.data_to_send())
            while (data := await stream.receive_some()) and b"the last" not in data:
                pass
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 24 << 20


async def test_an_endless_header_block_of_http2_ends_its_connection() -> None:
    client = h2.connection.H2Connection()
    client.initiate_connection()
    frames = [(16_000).to_bytes(3) + bytes([kind, 0]) + (1).to_bytes(4) + bytes(16_000) for kind in (1, *[9] * 20)]
    async with listening(Limits()) as listener:
        await until_closed(await listener.send(client.data_to_send() + b"".join(frames)))


def test_many_clients_share_the_memory_of_a_listener() -> None:
    quotas = Quotas(Limits(memory_bytes=4 << 20, client_memory_bytes=2 << 20))
    charges = [quotas.admit(client).new_charge() for client in range(4)]
    assert [charge.resize(2 << 20) for charge in charges] == [True, True, False, False]
    assert charges[3].resize(1 << 20)


def test_the_addresses_of_one_ipv6_host_are_one_client() -> None:
    assert host_of("2001:db8::1") == host_of("2001:db8::2") != host_of("2001:db8:0:1::1")
    assert host_of("::ffff:10.0.0.1") == host_of("10.0.0.1") != host_of("::ffff:10.0.0.2")


class AllowEverything:
    async def admit(self, request: EngineRequest, route: Route) -> Response:
        return await route()

    redact = admit


def slow_to_close(server: socket.socket) -> socket.socket:
    """Return a connection whose last close takes until `server` is closed, or 70 seconds."""
    sock = socket.create_connection(server.getsockname())
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 70))
    with suppress(BlockingIOError):
        while True:
            sock.send(bytes(1 << 20), socket.MSG_DONTWAIT)
    return sock


@pytest.mark.parametrize("is_accepted", [True, False], ids=["accepted", "waiting"])
async def test_a_descriptor_that_is_slow_to_close_does_not_block_the_ssh_agent_of_a_build(
    tmp_path: Path, nursery: trio.Nursery, is_accepted: bool
) -> None:
    """The socket of this test accepts descriptors, as all sockets do before Linux 6.16."""

    async def read_to_the_end(stream: Stream) -> None:
        while await stream.receive():
            pass
        stream.reset()

    sessions = Sessions(*(cast(Any, None) for _ in range(4)))
    engine_end, client_end = trio.testing.memory_stream_pair()
    await nursery.start(Connection(client_end, read_to_the_end).run)
    nursery.start_soon(sessions.serve, "id", "", [], engine_end)
    path = str(tmp_path / "agent")
    listener = trio.socket.from_stdlib_socket(socket.create_server(path, family=socket.AF_UNIX))
    with socket.create_server(("127.0.0.1", 0)) as server, trio.fail_after(60):
        async with await trio.open_unix_socket(path) as hostile:
            with slow_to_close(server) as passed:
                await hostile.socket.sendmsg(
                    [b"x"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", passed.fileno()))]
                )
            with trio.CancelScope() as step:
                if not is_accepted:
                    step.cancel()
                async with sessions.forwarding("id", "default", listener):
                    await until_closed(hostile)
            await trio.lowlevel.checkpoint()


@pytest.mark.parametrize("flags", [0, socket.MSG_OOB], ids=["in-band", "out-of-band"])
@pytest.mark.parametrize("connections", [8, 0], ids=["admitted", "refused"])
async def test_a_descriptor_that_is_slow_to_close_does_not_block_a_restricted_socket(
    tmp_path: Path, flags: int, connections: int
) -> None:
    """The socket of this test accepts descriptors, as all sockets do before Linux 6.16."""
    path = str(tmp_path / "s")
    serve = partial(serve_api, limits=Limits(client_connections=connections), restriction=AllowEverything())
    with (
        socket.create_server(path, family=socket.AF_UNIX) as sock,
        socket.create_server(("127.0.0.1", 0)) as server,
        trio.fail_after(60),
    ):
        async with trio.open_nursery() as nursery, await trio.open_unix_socket(path) as hostile:
            with slow_to_close(server) as passed:
                rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", passed.fileno()))]
                try:
                    await hostile.socket.sendmsg([b"G"], rights, flags)
                except OSError:  # The kernel was built without out-of-band data for unix sockets.
                    await hostile.socket.sendmsg([b"G"], rights)
            await hostile.send_all(b"E")
            async with await trio.open_unix_socket(path) as other:
                await other.send_all(PING)
                await nursery.start(serve, small_app(store()), [sock])
                await until_closed(hostile)
                assert await status_of(other) == (b"200" if connections else b"429")
            nursery.cancel_scope.cancel()
