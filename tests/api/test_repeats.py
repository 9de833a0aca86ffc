"""A read that is answered from its bytes gets the answer that the application would give."""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st
from quart import Response

from engine.aggregates.decider import Reason, Rejected
from engine.api.http.app import EngineApp, Route
from engine.api.http.repeats import REQUESTS_MAX, Offer, Repeats, repeatable, repeatable_for
from engine.api.http.request import EngineRequest, current_request
from tests.api.harness import served

READ = b"GET /word HTTP/1.1\r\nHost: x\r\n\r\n"
INSPECT = b"GET /boats/%s/json HTTP/1.1\r\nHost: x\r\n\r\n"


class Words:
    """An application with one repeatable read, and a client. routed: how often the route was called."""

    app: EngineApp
    path: str
    stream: trio.SocketStream
    word, routed = b"whale.", 0

    def routes(self, app: EngineApp) -> None:
        self.app = app

        @app.get("/word")
        async def word() -> Response:
            self.routed += 1
            return repeatable(self.render)

        @app.get("/boats/<path:name>/json")
        async def boat(name: str) -> Response:
            self.routed += 1
            return repeatable_for(name, lambda name: lambda: b"<%s> %s" % (name.encode(), self.render()))

        @app.post("/length")
        async def length() -> Response:
            return Response(f"{len(await current_request().body)} bytes.")

    def render(self) -> bytes:
        if not self.word:
            raise Rejected(Reason.NOT_FOUND, "no word")
        return self.word

    async def ask(self, *pieces: bytes, until: bytes = b"whale.", count: int = 1) -> list[bytes]:
        """Return the sorted lines of the answers, without the date."""
        for piece in pieces:
            await trio.testing.wait_all_tasks_blocked()
            await self.stream.send_all(piece)
        answer = b""
        with trio.fail_after(30):
            while answer.count(until) < count:
                answer += await self.stream.receive_some() or pytest.fail(f"closed after {answer!r}")
        return sorted(re.sub(rb"Date: .* GMT", b"Date", answer).split(b"\r\n"))


@contextlib.asynccontextmanager
async def words() -> AsyncIterator[Words]:
    made = Words()
    async with served(made.routes) as engine, await trio.open_unix_socket(engine.path) as made.stream:
        made.path = engine.path
        yield made


@pytest.mark.parametrize(("read", "end"), [(READ, b"whale."), (READ.replace(b"GET", b"HEAD"), b"\r\n\r\n")])
async def test_the_second_answer_is_like_the_first(read: bytes, end: bytes) -> None:
    async with words() as w:
        assert await w.ask(read, until=end) == await w.ask(read, until=end)
        assert w.routed == 1


async def test_it_shows_the_present_and_its_errors() -> None:
    async with words() as w:
        await w.ask(READ)
        w.word = b"white whale."
        assert {b"white whale.", b"Content-Length: 12"} <= set(await w.ask(READ))
        w.word = b""
        assert b"HTTP/1.1 404 Not Found" in await w.ask(READ, until=b"no word")


async def test_a_method_in_lower_case_is_unknown_each_time() -> None:
    async with words() as w:
        for _ in range(2):
            assert b"HTTP/1.1 404 Not Found" in await w.ask(READ.replace(b"GET", b"head"), until=b"page not found")


async def test_known_bytes_inside_another_request_are_no_request() -> None:
    async with words() as w:
        await w.ask(READ)
        upload = b"POST /length HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(READ)
        assert b"whale." not in await w.ask(upload, READ, until=b"%d bytes." % len(READ))
        assert b"HTTP/1.1 404 Not Found" in await w.ask(b"FOR", READ, until=b"page not found")


@pytest.mark.parametrize(
    ("pieces", "count"),
    [((READ + READ,), 2), ((READ[:9], READ[9:]), 1), ((READ[:-2] + b"Content-Length: 1\r\n\r\nx",), 1)],
    ids=["two at once", "in pieces", "with a body"],
)
async def test_only_one_whole_request_is_learned(pieces: tuple[bytes, ...], count: int) -> None:
    async with words() as w:
        for _ in range(2):
            await w.ask(*pieces, count=count)
        assert w.routed == 2 * count


@pytest.mark.parametrize("read", [READ.replace(b"1.1", b"1.0"), READ[:-2] + b"Connection: close\r\n\r\n"])
async def test_a_connection_that_should_close_closes_each_time(read: bytes) -> None:
    async with words() as w:
        for _ in range(2):
            async with await trio.open_unix_socket(w.path) as w.stream:
                assert b"Connection: close" in await w.ask(read)


async def test_a_middleware_sees_requests_that_were_learned_before_it() -> None:
    async def refuse(request: EngineRequest, route: Route) -> Response:
        raise Rejected(Reason.FORBIDDEN, "not you")

    async with words() as w:
        await w.ask(READ)
        w.app.middleware = (refuse,)
        assert b"HTTP/1.1 403 Forbidden" in await w.ask(READ, until=b"not you")


async def test_a_read_of_the_past_is_not_learned() -> None:
    """`at=10m` is another moment each time."""
    async with words() as w:
        w.app.past = lambda request: w.app.view_functions["word"]()
        for _ in range(2):
            await w.ask(READ.replace(b"word", b"word?at=10m"))
        assert w.routed == 2


async def test_old_requests_make_room() -> None:
    async with words() as w:
        for number in (*range(REQUESTS_MAX + 1), 0):
            await w.ask(READ.replace(b"word", b"word?%d" % number))
        assert w.routed == REQUESTS_MAX + 2


async def test_another_name_is_answered_without_the_route_and_as_by_it() -> None:
    async with words() as w:
        first = await w.ask(INSPECT % b"pequod")
        assert await w.ask(INSPECT % b"rachel") == [line.replace(b"pequod", b"rachel") for line in first]
        assert w.routed == 1
        w.word = b""
        assert b"HTTP/1.1 404 Not Found" in await w.ask(INSPECT % b"delight", until=b"no word")


@pytest.mark.parametrize(
    ("first", "second", "seen"),
    [(b"a/b", b"a/c", b"a/c"), (b"a", b"a/b", b"a/b"), (b"a", b"%62", b"b"), (b"%61", b"b", b"b")],
)
async def test_only_plain_names_take_each_others_place(first: bytes, second: bytes, seen: bytes) -> None:
    async with words() as w:
        await w.ask(INSPECT % first)
        assert b"<%s> whale." % seen in await w.ask(INSPECT % second)
        assert w.routed == 2


@given(st.integers(0, len(INSPECT)), st.integers(0, 3), st.binary(max_size=4))
def test_bytes_that_differ_anywhere_else_take_the_usual_way(at: int, cut: int, put: bytes) -> None:
    repeats, known = Repeats(), INSPECT % b"ab"
    repeats.learn(known, [], Offer(b"ab".lower, "ab", lambda name: name.encode), has_body=True)
    data = known[:at] + put + known[at + cut :]
    if answer := repeats.answer(data):
        name = answer.partition(b"\r\n\r\n")[2]
        assert data == INSPECT % name and re.fullmatch(rb"[\w.-]+", name)
