"""Routes for the tests of the HTTP server."""

import os
import socket

import trio
from quart import Response

from engine.api.http.app import EngineApp
from engine.api.http.hijack import HIJACKED, hijack
from engine.api.http.request import current_request, request
from engine.api.http.responses import json_response
from engine.api.http.streaming import Emit, json_stream, progress_stream
from engine.api.params import Query
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected


def errors_routes(app: EngineApp) -> None:
    @app.route("/raise/<path:what>", methods=["GET"])
    async def fail(what: str) -> Response:
        match what:
            case "conflict":
                raise Rejected(Reason.CONFLICT, "it is taken")
            case "not/modified":
                raise Rejected(Reason.NOT_MODIFIED, "")
            case "disk":
                raise DriverError("write", "no space left on device", kind=ErrorKind.DISK_FULL)
            case "group":
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(refuse)
                raise AssertionError
            case _:
                raise KeyError("a bug")

    async def refuse() -> None:
        raise Rejected(Reason.NOT_FOUND, "from a nursery")


class Bodies:
    """Routes that read a body slowly, immediately, or never."""

    def __init__(self) -> None:
        self.go_on = trio.Event()
        self.first_chunk = trio.Event()

    def register(self, app: EngineApp) -> None:
        @app.route("/slow", methods=["PUT"])
        async def slow() -> Response:
            total = 0
            async for chunk in request.body:
                total += len(chunk)
                self.first_chunk.set()
                await self.go_on.wait()
            return json_response({"bytes": total})

        @app.route("/refuse", methods=["PUT"])
        async def refuse() -> Response:
            raise Rejected(Reason.CONFLICT, "not now")

        @app.route("/whole", methods=["PUT"])
        async def respond() -> Response:
            return json_response({"bytes": len(await request.body)})


class Endless:
    """An endless stream, and work that must be completed."""

    def __init__(self) -> None:
        self.cancelled = trio.Event()
        self.started = trio.Event()

    def register(self, app: EngineApp) -> None:
        @app.route("/endless", methods=["GET"])
        async def endless() -> Response:
            async def messages():  # type: ignore[no-untyped-def]
                try:
                    yield {"n": 1}
                    self.started.set()
                    await trio.sleep_forever()
                finally:
                    self.cancelled.set()

            return json_stream(messages())

        @app.route("/progress/<how>", methods=["POST"])
        async def progress(how: str) -> Response:
            async def produce(emit: Emit) -> None:
                if how == "early":
                    raise Rejected(Reason.NOT_FOUND, "no such image")
                await emit({"status": "half"})
                raise DriverError("pull", "connection lost", kind=ErrorKind.UNAVAILABLE)

            return await progress_stream(produce)


def hijack_routes(app: EngineApp) -> None:
    @app.route("/echo", methods=["POST"])
    async def echo() -> Response:
        body = await request.body
        async with hijack(current_request(), multiplexed=Query.of(request).text("tty") != "1") as client:
            duplicate = os.dup(client.fd)
            early = client.early_input
            await trio.to_thread.run_sync(lambda: echo_over(duplicate, body, early))
        return HIJACKED


def echo_over(fd: int, body: bytes, early: bytes) -> None:
    """Use the descriptor like another process: blocking, without any other reader."""
    with socket.socket(fileno=fd) as sock:
        sock.setblocking(True)
        sock.sendall(b"body=" + body + b";early=" + early + b";")
        while data := sock.recv(65536):
            sock.sendall(data)
        sock.sendall(b"end")


def read_all(sock: socket.socket) -> bytes:
    seen = b""
    while data := sock.recv(65536):
        seen += data
    return seen
