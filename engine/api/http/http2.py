"""HTTP/2 on the API's socket, for clients that begin with its preface.

Each stream is a request of the application. A gRPC call is handed to the route `POST /grpc`, so the same checks apply
to it as to a client that upgrades there. Hypercorn's HTTP/2 is not used, because a stream that is not read blocks its
whole connection there, and BuildKit's clients send their files on the connection of their calls.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, cast
from urllib.parse import unquote

import trio

from engine.api.http.errors import log_interruption
from engine.api.http.protocols import HEADERS_MAX, Client, Server
from engine.lib.concurrency.quotas import Slot
from engine.lib.rpc.http2 import Connection, Stream, StreamClosedError

_ONLY_HTTP1 = (b"connection", b"transfer-encoding", b"keep-alive", b"upgrade")
CONNECTION_BYTES, STREAM_BYTES = 64 << 10, 32 << 10
"""What a client is charged for each connection, and for the tasks of each stream."""
_ENHANCE_YOUR_CALM = 0xB


class Http2Requests:
    """The requests of one connection.

    Args:
        state: Data about the client, which each request gets.
    """

    def __init__(self, server: Server, client: Client, stream: trio.SocketStream, state: Mapping[str, object]) -> None:
        self._server = server
        self._client = client
        self._stream = stream
        self._state = state
        self._slot = cast(Slot, state["slot"])
        self._charge = self._slot.new_charge()
        self._connection: Connection
        self._open: set[Stream] = set()

    async def run(self, early_input: bytes) -> None:
        """Serve until the client disconnects.

        Args:
            early_input: What was read already, from the preface on.
        """
        await self._client.set_idle(idle=True)
        self._connection = Connection(self, self._serve, early_input)
        with self._charge:
            await self._connection.run()

    async def send_all(self, data: bytes) -> None:
        await self._client.send(data)

    async def receive_some(self, max_bytes: int) -> bytes:
        """Return b"", which ends the connection, if what was read before exceeds the client's quota."""
        unread = sum(stream.unread for stream in self._open if not stream.is_accepted)
        if not self._charge.resize(CONNECTION_BYTES + self._connection.pending_bytes + unread):
            return b""
        return bytes(await self._stream.receive_some(max_bytes))

    async def _serve(self, stream: Stream) -> None:
        with self._slot.new_charge() as charge:
            # The application gets a copy of the headers.
            if len(stream.headers) <= HEADERS_MAX and charge.resize(STREAM_BYTES + 2 * stream.header_bytes):
                await self._respond(stream)
            else:
                stream.reset(_ENHANCE_YOUR_CALM)

    async def _respond(self, stream: Stream) -> None:
        exchange = _Exchange(stream)
        self._open.add(stream)
        try:
            await self._client.set_idle(idle=False)
            await self._server.app.app(cast(Any, exchange.scope(self._state)), exchange.receive, exchange.send)
        except Exception as error:
            log_interruption(error)
        finally:
            stream.reset(0 if exchange.is_answered else 2)  # NO_ERROR stops an unread body; else INTERNAL_ERROR
            self._open.remove(stream)
            await self._client.set_idle(idle=not self._open)


class _Exchange:
    """A stream in the terms of ASGI."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._fields = dict(stream.headers)
        self._is_call = self._fields.get("content-type", "").startswith("application/grpc")
        self._is_read = self.is_answered = False
        if self._is_call:
            self._fields |= {":method": "POST", ":path": "/grpc"}

    def scope(self, state: Mapping[str, object]) -> dict[str, object]:
        path, _, query = self._fields.get(":path", "/").partition("?")
        headers = [header for header in self._stream.headers if header[0][:1] != ":" and header[0] != "host"]
        headers.append(("host", self._fields.get(":authority") or self._fields.get("host", "")))
        return {
            "type": "http",
            "asgi": {"version": "3.0", "spec_version": "2.1"},
            "http_version": "2",
            "scheme": "http",
            "method": self._fields.get(":method", "GET").upper(),
            "path": unquote(path),
            "raw_path": path.encode(),
            "query_string": query.encode(),
            "headers": [(name.lower().encode(), value.encode()) for name, value in headers],
            "extensions": {},
            "state": {**state, "call": self._stream if self._is_call else None},
        }

    async def receive(self) -> Any:
        if self._is_read:
            await trio.sleep_forever()
        try:
            body = b"" if self._is_call else await self._stream.receive()
        except StreamClosedError:
            return {"type": "http.disconnect"}
        self._is_read = not body
        return {"type": "http.request", "body": body, "more_body": bool(body)}

    async def send(self, message: Any) -> None:
        """Send a part of the response. A gRPC call has its own already, unless the application has refused it."""
        with suppress(StreamClosedError):
            if message["type"] == "http.response.start":
                self.is_answered = self._is_call and message["status"] < 400
                fields = [header for header in message["headers"] if header[0] not in _ONLY_HTTP1]
                if not self.is_answered:
                    texts = ((name.decode(), value.decode("latin-1")) for name, value in fields)
                    self._stream.send_headers(((":status", str(message["status"])), *texts))
            elif not self.is_answered:
                body = b"" if self._fields.get(":method") == "HEAD" else message.get("body", b"")
                if body or not message.get("more_body"):
                    await self._stream.send(body, end=not message.get("more_body"))
                self.is_answered = not message.get("more_body")
