"""Errors and warnings reach a client without control characters, but with Docker's line breaks."""

import contextlib
import json

import pytest
from quart import Response

from engine.api.http.app import EngineApp
from engine.api.http.errors import status_and_message
from engine.api.http.hijack import HIJACKED, attachment
from engine.api.http.request import current_request
from engine.api.http.responses import json_response
from engine.api.http.streaming import Emit, progress_stream
from engine.lib.errors import DriverError
from tests.support.parts.routes import read_all
from tests.unit.api.harness import connected, in_thread, served

HOSTILE = "user \x1b]0;title\x07\r\x9b2J\u202e é:\r\n\tsecond line"
SHOWN = "user \\x1b]0;title\\x07\\r\\x9b2J\\u202e é:\n\tsecond line"


def routes(app: EngineApp) -> None:
    @app.post("/error")
    async def error() -> Response:
        raise DriverError("start", HOSTILE)

    @app.post("/warnings")
    async def warnings() -> Response:
        return json_response({"Warnings": (HOSTILE,), "Labels": {"Warning": HOSTILE}})

    @app.post("/progress")
    async def progress() -> Response:
        async def produce(emit: Emit) -> None:
            await emit({"status": HOSTILE})
            await emit({"stream": HOSTILE})
            raise DriverError("pull", HOSTILE)

        return await progress_stream(produce)

    @app.post("/attach")
    async def attach() -> Response:
        with contextlib.suppress(DriverError):
            async with attachment(current_request(), multiplexed=False):
                raise DriverError("attach", HOSTILE)
        return HIJACKED


async def test_an_error_is_escaped() -> None:
    async with served(routes) as engine:
        assert json.loads((await engine.ask("POST", "/error"))[2]) == {"message": SHOWN}


async def test_warnings_are_escaped_and_data_is_not() -> None:
    async with served(routes) as engine:
        body = (await engine.ask("POST", "/warnings"))[2]
    assert json.loads(body) == {"Warnings": [SHOWN], "Labels": {"Warning": HOSTILE}}


async def test_a_progress_stream_escapes_all_but_the_output_of_programs() -> None:
    async with served(routes) as engine:
        body = (await engine.ask("POST", "/progress"))[2]
    assert [json.loads(line) for line in body.splitlines()] == [
        {"status": SHOWN},
        {"stream": HOSTILE},
        {"errorDetail": {"code": 500, "message": SHOWN}, "error": SHOWN},
    ]


async def test_an_error_in_a_hijacked_stream_is_escaped() -> None:
    def talk(path: str) -> bytes:
        with contextlib.closing(connected(path)) as sock:
            sock.sendall(b"POST /attach HTTP/1.1\r\nHost: d\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n")
            return read_all(sock)

    async with served(routes) as engine:
        answer = await in_thread(lambda: talk(engine.path))
    assert answer.partition(b"\r\n\r\n")[2].decode() == f"{SHOWN}\r\n"


@pytest.mark.parametrize(("message", "shown"), [("a\udcffb", "a\ufffdb"), ("a\ud800b", "a\\ud800b")])
def test_a_message_that_is_not_unicode_can_be_sent(message: str, shown: str) -> None:
    assert status_and_message(DriverError("start", message)) == (500, shown)
