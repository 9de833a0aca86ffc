"""gRPC over HTTP/2: messages with a header of five bytes, and a status in the trailers.

Owns both sides: a server with a table of methods, and a client. Messages are bytes here; engine/lib/rpc/messages.py
decodes them. Source: grpc/grpc doc/PROTOCOL-HTTP2.md.
"""

import base64
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from urllib.parse import quote, unquote

from engine.lib.printable import printable_lines
from engine.lib.rpc.http2 import Connection, Headers, Serve, Stream, StreamClosedError

MESSAGE_BYTES_MAX = 16 << 20
"""The size of one message, as in BuildKit, on both sides."""
HEAD_BYTES = 5
_HEAD = (("content-type", "application/grpc"),)
_UNQUOTED = " !#$&'()*+,/:;<=>?@[]{}\"`|^\\"

OK, CANCELLED, UNKNOWN, INVALID, DEADLINE, NOT_FOUND, EXISTS, DENIED, EXHAUSTED, PRECONDITION = range(10)
ABORTED, OUT_OF_RANGE, UNIMPLEMENTED, INTERNAL, UNAVAILABLE, DATA_LOSS, UNAUTHENTICATED = range(10, 17)


class Status(Exception):  # noqa: N818 - the protocol's word
    """A call has failed. `details` is an encoded `google.rpc.Status`."""

    def __init__(self, code: int, message: str = "", details: bytes = b"") -> None:
        super().__init__(message)
        self.code = code
        self.message = message
        self.details = details


def framed(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4, "big") + message


class Messages:
    """The messages of a stream. One read may return many small messages, or a part of a large one.

    Attributes:
        bytes_max: The maximal length of a message.
    """

    def __init__(self, stream: Stream) -> None:
        self.bytes_max = MESSAGE_BYTES_MAX
        self._stream = stream
        self._buffer = bytearray()

    async def batch(self) -> list[bytes]:
        """Return all complete messages that have arrived, at least one; an empty list at the end.

        Raises:
            Status: A message is compressed or too large.
            StreamClosedError: The stream has ended early.
        """
        while True:
            messages = self._split()
            self._hold(len(self._buffer))
            if messages:
                return messages
            data = await self._stream.receive()
            if not data:
                if self._buffer:
                    raise StreamClosedError("the stream ended within a message")
                return []
            self._buffer += data

    def _hold(self, size: int) -> None:
        if not self._stream.hold(size):
            raise Status(EXHAUSTED, "the connection has too many large messages at once")

    def _split(self) -> list[bytes]:
        buffer = self._buffer
        position = 0
        messages = []
        while len(buffer) - position >= HEAD_BYTES:
            size = int.from_bytes(buffer[position + 1 : position + HEAD_BYTES], "big")
            if buffer[position]:
                raise Status(UNIMPLEMENTED, "compressed messages are not supported")
            if size > self.bytes_max:
                raise Status(EXHAUSTED, f"received message larger than max ({size} vs. {self.bytes_max})")
            end = position + HEAD_BYTES + size
            if end > len(buffer):
                break
            messages.append(bytes(buffer[position + HEAD_BYTES : end]))
            position = end
        del buffer[:position]
        return messages

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while batch := await self.batch():
            for message in batch:
                yield message

    async def one(self) -> bytes:
        """Return the only message; an empty one if there is none. It counts as kept in memory until the call ends."""
        messages = await self.batch()
        self._hold(sum(map(len, messages)))
        return messages[0] if messages else b""


class Call:
    """One call on the server's side. `metadata` has the first value of each field."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self.connection = stream.connection
        self.metadata: dict[str, str] = {}
        for name, value in stream.headers:
            self.metadata.setdefault(name, value)
        self.method = self.metadata.get(":path", "")
        self.messages = Messages(stream)
        self.begun = False

    def values(self, name: str) -> tuple[str, ...]:
        """Return all values of a repeated metadata field."""
        return tuple(value for field, value in self._stream.headers if field == name)

    def begin(self, metadata: Headers = ()) -> None:
        """Send the headers before the first message, because some clients wait for them."""
        if not self.begun:
            self.begun = True
            self._stream.send_headers(((":status", "200"), *_HEAD, *metadata))

    async def send(self, message: bytes) -> None:
        self.begin()
        await self._stream.send(framed(message))

    def end(self, status: Status) -> None:
        trailers = [("grpc-status", str(status.code))]
        if status.message:
            trailers.append(("grpc-message", quote(printable_lines(status.message), safe=_UNQUOTED)))
        if status.details:
            trailers.append(("grpc-status-details-bin", base64.b64encode(status.details).rstrip(b"=").decode()))
        head = () if self.begun else ((":status", "200"), *_HEAD)
        self._stream.send_headers((*head, *trailers), end=True)


Method = Callable[[Call], Awaitable[bytes | None]]
"""Returns the response, or None if the method has sent it already. Raises Status."""


def server(methods: Mapping[str, Method], translate: Callable[[Exception], Status]) -> Serve:
    """Return a handler for the streams of a connection. `translate` converts other exceptions to a status."""

    async def serve(stream: Stream) -> None:
        call = Call(stream)
        status = Status(OK)
        try:
            method = methods.get(call.method)
            if method is None:
                raise Status(UNIMPLEMENTED, f"unknown method {call.method}")  # noqa: TRY301 - answered as any other
            response = await method(call)
            if response is not None:
                await call.send(response)
        except Status as failure:
            status = failure
        except StreamClosedError as closed:
            # Another connection has ended. If it was this one, sending the status fails.
            status = Status(UNAVAILABLE, str(closed))
        except Exception as error:
            status = translate(error)
        with suppress(StreamClosedError):  # the client has left
            call.end(status)
        if not stream.ended:
            stream.reset(0)

    return serve


class Caller:
    """The client's side of a connection."""

    def __init__(self, connection: Connection, scheme: str = "http", authority: str = "localhost") -> None:
        self.connection = connection
        self._scheme = scheme
        self._authority = authority

    def open(self, method: str, metadata: Headers = ()) -> Stream:
        """Start a call and let the caller send its messages. Raises StreamClosedError."""
        head = ((":method", "POST"), (":scheme", self._scheme), (":path", method), (":authority", self._authority))
        return self.connection.open((*head, *_HEAD, ("te", "trailers"), ("user-agent", "ishmael"), *metadata))

    async def call(self, method: str, request: bytes, metadata: Headers = ()) -> bytes:
        """Send one message and return one. Raises Status or StreamClosedError."""
        stream = self.open(method, metadata)
        try:
            await stream.send(framed(request), end=True)
            response = await Messages(stream).one()
            await finish(stream)
        finally:
            stream.reset()
        return response


async def finish(stream: Stream) -> None:
    """Wait for the end of a call. Raises its status if it failed."""
    while await stream.receive():
        continue
    raise_status(stream)


def raise_status(stream: Stream) -> None:
    """Raise the status of a call that has ended, if it failed."""
    trailers = dict(stream.trailers or stream.headers)
    details = trailers.get("grpc-status-details-bin", "")
    try:
        code = int(trailers.get("grpc-status", "2"))
        decoded = base64.b64decode(details + "=" * (-len(details) % 4))
    except ValueError as error:
        raise Status(UNKNOWN, f"malformed grpc-status: {error}") from error
    if code:
        http_status = dict(stream.headers).get(":status", "")
        fallback = f"the call failed with gRPC status {code} and HTTP status {http_status}"
        raise Status(code, unquote(trailers.get("grpc-message", "")) or fallback, decoded)


def strings(values: Sequence[str], name: str) -> Headers:
    """Return a repeated metadata field. Values that are not plain ASCII are quoted, and a second field marks them."""
    if all(value.isascii() and value.isprintable() for value in values):
        return tuple((name, value) for value in values)
    return (*((name, quote(value, safe="", errors="surrogateescape")) for value in values), (f"{name}-encoded", "1"))
