"""Long responses: progress and events as JSON messages, frames of output, archives.

Each yielded piece is sent at once as one chunk. The work for such a response is cancelled when the client disconnects.
"""

import struct
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from typing import Any, cast

import msgspec
import trio
from quart import Response

from engine.api.http.errors import bugs, is_bug, status_and_message
from engine.api.http.request import current_request
from engine.api.http.responses import JSON, with_printable_messages
from engine.lib.errors import DriverError

JSON_LINES = "application/jsonl"
NDJSON = "application/x-ndjson"
JSON_SEQUENCE = "application/json-seq"
RECORD_SEPARATOR = b"\x1e"


_FRAME_HEAD = struct.Struct(">BxxxL")

Emit = Callable[[object], Awaitable[None]]
"""Sends one message; waits while the client is slow."""


def frame(stream: int, data: bytes) -> bytes:
    """Return one frame of a multiplexed stream: stream number, three zeros, big-endian length, data."""
    return _FRAME_HEAD.pack(stream, len(data)) + data


def raw_response(chunks: AsyncIterator[bytes], content_type: str) -> Response:
    """Stream bytes, such as an archive.

    An error after the first chunk closes the connection, so that a client does not take a part of an archive for the
    whole.
    """
    current_request().cancel_on_disconnect()
    return Response(chunks, content_type=content_type)


async def eager_raw_response(chunks: AsyncIterator[bytes], content_type: str) -> Response:
    """Like `raw_response`, but an error before the first chunk is still an HTTP error."""
    first = await anext(chunks, None)

    async def all_chunks() -> AsyncIterator[bytes]:
        if first is not None:
            yield first
            async with aclosing(cast(Any, chunks)) as rest:
                async for chunk in rest:
                    yield chunk

    return raw_response(all_chunks(), content_type)


def json_stream(messages: AsyncIterator[object], content_type: str = JSON, *, line_end: bytes = b"\n") -> Response:
    """Stream one JSON document per line (per record for json-seq). The headers are sent before the first message."""
    prefix = RECORD_SEPARATOR if content_type == JSON_SEQUENCE else b""

    async def lines() -> AsyncIterator[bytes]:
        encode = msgspec.json.Encoder().encode
        async with aclosing(cast(Any, messages)) as source:
            async for message in source:
                yield prefix + encode(with_printable_messages(message)) + line_end

    return raw_response(lines(), content_type)


async def progress_stream(
    produce: Callable[[Emit], Awaitable[None]], *, always_ok: bool = False, is_build: bool = False
) -> Response:
    """Respond to pull, push, load and build with a stream of JSON messages.

    An exception before the first message is raised here and becomes a status code. A later one becomes Docker's last
    line `{"errorDetail":{"message":...},"error":...}`, because the status was sent already.

    Args:
        produce: Does the work and emits the messages, in a task of the request.
        always_ok: Send an early exception as a line too, because clients of load read only the stream.
        is_build: `errorDetail.code` is the exit code of a failed step, with which the CLI exits. In other streams it
            is the HTTP status that the error would have had.
    """
    outgoing, incoming = trio.open_memory_channel[object](0)
    failures: list[Exception] = []

    async def run() -> None:
        async with outgoing:
            try:
                await produce(outgoing.send)
            except Exception as error:
                failures.append(error)

    current_request().cancel_on_disconnect()
    current_request().spawn(run, name="progress")
    first = await _next(incoming)
    if first is None and failures and not always_ok:
        raise failures[0]

    async def messages() -> AsyncIterator[object]:
        async with incoming:
            if first is not None:
                yield first
                async for message in incoming:
                    yield message
        if failures:
            yield _error_line(failures[0], is_build=is_build)

    # Some clients split the stream at CRLF. Source: moby daemon/internal/streamformatter.
    return json_stream(messages(), line_end=b"\r\n")


def _error_line(error: Exception, *, is_build: bool) -> dict[str, object]:
    """Return the message for an error in a JSON stream."""
    code, message = status_and_message(error)
    if is_bug(error):
        bugs.report(error)
    if is_build:
        code = error.exit_code if isinstance(error, DriverError) else 0
    detail: dict[str, object] = {"code": code} if code else {}
    return {"errorDetail": {**detail, "message": message}, "error": message}


async def _next(incoming: trio.MemoryReceiveChannel[object]) -> object | None:
    try:
        return await incoming.receive()
    except trio.EndOfChannel:
        return None
