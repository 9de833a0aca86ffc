"""Clients that disconnect, half-close, send invalid data or never read: they leave nothing behind, and other clients
are served."""

import contextlib
import os
import random
import socket

import pytest
import trio
from quart import Response

from engine.api.http import errors
from engine.api.http.app import EngineApp
from engine.api.http.hijack import hijack
from engine.api.http.request import current_request
from engine.lib.concurrency.bulkhead import Bulkhead
from tests.deadlines import PATIENCE
from tests.support.parts.routes import Bodies, Endless, errors_routes, hijack_routes
from tests.unit.api.harness import connected, in_thread, served

HEAD = b" HTTP/1.1\r\nHost: d\r\n"
UPGRADE = b"Upgrade: tcp\r\nConnection: Upgrade\r\n"
REQUESTS = (
    b"GET /_ping" + HEAD + b"\r\n",
    b"GET /endless" + HEAD + b"\r\n",
    b"PUT /whole" + HEAD + b"Content-Length: 500000\r\n\r\n" + bytes(100_000),
    b"PUT /refuse" + HEAD + b"Content-Length: 5000000\r\n\r\n" + bytes(50_000),
    b"POST /echo" + HEAD + UPGRADE + b"Content-Length: 2\r\n\r\n{}abc",
    b"POST /echo" + HEAD + b"Content-Length: 2\r\n\r\n{}abc",
    b"GET /raise/conflict" + HEAD + b"\r\nGET /endless" + HEAD + b"\r\n",
    b"POST /progress/late" + HEAD + b"\r\n",
    b"\x00\x01noise\r\n\r\n",
    b"GET /_ping HT",
)


@pytest.fixture(autouse=True)
def _new_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """An error that another test has caused would only be counted."""
    monkeypatch.setattr(errors, "bugs", Bulkhead("a request"))


def routes(app: EngineApp) -> None:
    bodies = Bodies()
    bodies.go_on.set()
    for register in (Endless().register, bodies.register, hijack_routes, errors_routes):
        register(app)


def be_rude(path: str, draw: random.Random) -> None:
    with contextlib.closing(connected(path)) as sock, contextlib.suppress(OSError):
        sock.settimeout(0.1)
        sock.sendall(draw.choice(REQUESTS))
        match draw.randrange(4):
            case 0:
                sock.recv(draw.randrange(1, 5000))
            case 1:
                sock.shutdown(socket.SHUT_WR)
            case 2:
                while sock.recv(4096):
                    pass


@pytest.mark.parametrize("seed", [1, 2, 3])
async def test_rude_clients_leave_nothing_behind(seed: int, caplog: pytest.LogCaptureFixture) -> None:
    async with served(routes) as engine:
        await engine.ask("GET", "/_ping")
        descriptors, tasks = len(os.listdir("/proc/self/fd")), trio.lowlevel.current_statistics().tasks_living

        def hammer(number: int) -> None:
            draw = random.Random(seed * 1000 + number)
            for _ in range(25):
                be_rude(engine.path, draw)

        async with trio.open_nursery() as nursery:
            for number in range(3):
                nursery.start_soon(in_thread, lambda number=number: hammer(number))
        with trio.fail_after(5 * PATIENCE):
            while trio.lowlevel.current_statistics().tasks_living > tasks:
                await trio.sleep(0.05)  # lingering connections close within half a second
        assert len(os.listdir("/proc/self/fd")) <= descriptors
        assert (await engine.ask("GET", "/_ping"))[0] == 200
        assert "a connection: unexpected error" not in caplog.text


async def test_a_client_that_repeats_a_bug_does_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    def register(app: EngineApp) -> None:
        @app.route("/bug")
        async def bug() -> Response:
            raise ValueError("a bug")

    async with served(register) as engine:
        for _ in range(9):
            status, _, body = await engine.ask("GET", "/bug")
            assert (status, b"a bug" in body) == (500, True)
    assert [record.exc_info is not None for record in caplog.records] == [True]


async def test_a_client_that_disconnects_before_a_hijack_is_no_error(caplog: pytest.LogCaptureFixture) -> None:
    waiting, over = trio.Event(), trio.Event()

    def register(app: EngineApp) -> None:
        @app.route("/late", methods=["POST"])
        async def late() -> Response:
            try:
                current_request().cancel_on_disconnect()
                waiting.set()
                await trio.sleep_forever()
            finally:
                over.set()
                async with hijack(current_request(), multiplexed=False):
                    raise AssertionError("there is no client")

    async with served(register) as engine:
        sock = connected(engine.path)
        await trio.to_thread.run_sync(sock.sendall, b"POST /late" + HEAD + UPGRADE + b"\r\n")
        await waiting.wait()
        sock.close()
        with trio.fail_after(5 * PATIENCE):
            await over.wait()
        assert (await engine.ask("GET", "/_ping"))[0] == 200
    assert [record for record in caplog.records if record.exc_info] == []
