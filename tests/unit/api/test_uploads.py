"""Request bodies with archives: where they end, who reads them, and what happens to their connection."""

import contextlib
import os
import socket
import zlib
from typing import cast

import pytest
from quart import Response

from engine.api.http import connection
from engine.api.http.app import EngineApp
from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.lib.errors import Reason, Rejected
from tests.support.parts.routes import read_all
from tests.unit.api.harness import Served, connected, in_thread, served

PING = b"GET /_ping HTTP/1.1\r\nHost: d\r\n\r\n"


def head(*fields: bytes) -> bytes:
    return b"\r\n".join([b"POST /v1.41/images/load?quiet=1 HTTP/1.1", b"Host: d", *fields, b"", b""])


def in_chunks(body: bytes, size: int) -> bytes:
    parts = [body[at : at + size] for at in range(0, len(body), size)]
    return b"".join(b"%x\r\n%b\r\n" % (len(part), part) for part in parts) + b"0\r\n\r\n"


def framed(body: bytes, *, chunked: bool) -> bytes:
    if chunked:
        return head(b"Transfer-Encoding: chunked") + in_chunks(body, 7001)
    return head(b"Content-Length: %d" % len(body)) + body


def route(app: EngineApp) -> None:
    """A load that responds with the checksum of its body."""

    @app.post("/images/load")
    async def load() -> Response:
        if "X-Refuse" in current_request().headers:
            raise Rejected(Reason.CONFLICT, "not now")
        checksum = 0
        async for part in current_request().body:
            checksum = zlib.crc32(part, checksum)
        return json_response(checksum)


async def answers(engine: Served, *sent: bytes) -> list[bytes]:
    """Send these parts on one connection, and return all responses."""

    def run() -> list[bytes]:
        with contextlib.closing(connected(engine.path)) as sock:
            for part in sent:
                with contextlib.suppress(BrokenPipeError):
                    sock.sendall(part)
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_WR)
            return read_all(sock).split(b"HTTP/1.1 ")[1:]

    return cast("list[bytes]", await in_thread(run))


BODY = os.urandom(500_000)


@pytest.mark.parametrize("chunked", [True, False])
async def test_requests_after_a_body_are_answered_on_the_same_connection(*, chunked: bool) -> None:
    upload = framed(BODY, chunked=chunked)
    async with served(route) as engine:
        for cut in (len(upload), 10, 70_000):
            responses = await answers(engine, upload[:cut], upload[cut:] + PING + upload, PING)
            assert [response[:3] for response in responses] == [b"200"] * 4
            assert [int(response.rpartition(b"\r\n\r\n")[2]) for response in responses[::2]] == [zlib.crc32(BODY)] * 2
            assert [response.endswith(b"\r\n\r\nOK") for response in responses[1::2]] == [True, True]


async def test_expect_100_continue_is_answered() -> None:
    def talk(path: str) -> bytes:
        with contextlib.closing(connected(path)) as sock:
            sock.sendall(head(b"Content-Length: %d" % len(BODY), b"Expect: 100-continue"))
            assert sock.recv(100).startswith(b"HTTP/1.1 100 ")
            sock.sendall(BODY)
            return sock.recv(65536)

    async with served(route) as engine:
        responses = await in_thread(lambda: talk(engine.path))
        assert int(responses.rpartition(b"\r\n\r\n")[2]) == zlib.crc32(BODY)


async def test_a_small_body_that_follows_its_headers_is_not_held_back(monkeypatch: pytest.MonkeyPatch) -> None:
    """docker-py writes headers and body separately."""
    monkeypatch.setattr(connection, "GATHERING_S", 3600)

    def talk(path: str) -> None:
        body = BODY[:50_000]
        with contextlib.closing(connected(path)) as sock:
            for _ in range(5):  # together they are as large as an upload
                sock.sendall(head(b"Content-Length: %d" % len(body), b"Expect: 100-continue"))
                assert sock.recv(100).startswith(b"HTTP/1.1 100 ")
                sock.sendall(body)
                assert int(sock.recv(65536).rpartition(b"\r\n\r\n")[2]) == zlib.crc32(body)

    async with served(route) as engine:
        await in_thread(lambda: talk(engine.path))


@pytest.mark.parametrize("fields", [(), (b"Expect: 100-continue",)])
async def test_a_refused_body_ends_its_connection(fields: tuple[bytes, ...]) -> None:
    upload = head(b"Content-Length: %d" % len(BODY), b"X-Refuse: 1", *fields)
    async with served(route) as engine:
        *_, responses = await answers(engine, upload, BODY[:100_000], PING)
        assert responses.startswith(b"409 ")
        assert b"not now" in responses
        assert (await engine.ask("GET", "/_ping"))[0] == 200


@pytest.mark.parametrize(
    "cut", [framed(BODY, chunked=False)[:-1], framed(BODY, chunked=True)[:-1], framed(BODY, chunked=True)[:200_000]]
)
async def test_a_truncated_body_is_an_ordinary_error(cut: bytes) -> None:
    async with served(route) as engine:
        (responses,) = await answers(engine, cut)
        assert responses.startswith(b"400 ")
        assert (await engine.ask("GET", "/_ping"))[0] == 200


async def test_an_invalid_chunk_is_reported() -> None:
    async with served(route) as engine:
        (responses,) = await answers(engine, head(b"Transfer-Encoding: chunked") + b"3\r\nabc\r\nxyz\r\n")
        assert responses.startswith(b"400 ")
