"""Unary ttrpc calls in both directions over one socket, as NRI multiplexes them.

Source: containerd/ttrpc PROTOCOL.md; containerd/nri pkg/net/multiplex. A chunk belongs to one of two channels, and each
channel is a stream of ttrpc frames.
"""

import itertools
import struct
from collections.abc import Callable, Iterator

import trio
from google.protobuf.message import Message

from engine.lib.errors import DriverError
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto.ttrpc_pb2 import Request, Response, Status

OUTGOING, INCOMING = 1, 2
"""The channels of the engine's calls and of the plugin's."""
REQUEST, RESPONSE = 1, 2
CHUNK, FRAME = struct.Struct(">II"), struct.Struct(">IIBx")
"""Channel and length; length, stream and type."""
LENGTH_MAX, ELEMENTS_MAX = (4 << 20) + FRAME.size, 10_000
ANSWER_S = 10
_UNKNOWN = 2
_BROKEN = (trio.BrokenResourceError, trio.ClosedResourceError, trio.EndOfChannel, trio.TooSlowError)


def read[M: Message](body: bytes, kind: type[M]) -> M:
    """Decode a message. Raises DriverError."""
    try:
        return decode(body, kind, ELEMENTS_MAX)
    except ValueError as error:
        raise DriverError("ttrpc", f"invalid message: {error}") from error


def framed(channel: int, stream: int, kind: int, message: Message) -> bytes:
    body = encode(message)
    return CHUNK.pack(channel, FRAME.size + len(body)) + FRAME.pack(len(body), stream, kind) + body


class Frames:
    """Splits received bytes. Pure."""

    def __init__(self) -> None:
        self._chunks = bytearray()
        self._channels = {OUTGOING: bytearray(), INCOMING: bytearray()}

    def feed(self, data: bytes) -> Iterator[tuple[int, int, bytes]]:
        """Yield channel, stream and body of each complete frame. Raises DriverError."""
        self._chunks += data
        for (channel, _), chunk in _split_frames(self._chunks, CHUNK, length_at=1):
            if channel not in self._channels:
                raise DriverError("ttrpc", f"there is no channel {channel}")
            self._channels[channel] += chunk
            for (_, stream, _), body in _split_frames(self._channels[channel], FRAME, length_at=0):
                yield channel, stream, body


def _split_frames(
    buffer: bytearray, header: struct.Struct, *, length_at: int
) -> Iterator[tuple[tuple[int, ...], bytes]]:
    while len(buffer) >= header.size:
        fields = header.unpack_from(buffer)
        if fields[length_at] > LENGTH_MAX:
            raise DriverError("ttrpc", "a message is too long")
        if len(buffer) < (end := header.size + fields[length_at]):
            return
        body = bytes(buffer[header.size : end])
        del buffer[:end]
        yield fields, body


class Connection:
    """One socket with calls in both directions. Calls are answered only while `receive` runs."""

    def __init__(self, stream: trio.abc.Stream) -> None:
        self._stream = stream
        self._numbers = itertools.count(1, 2)
        self._sending = trio.Lock()
        self._waiting: dict[int, trio.MemorySendChannel[bytes]] = {}

    async def receive(self, handle: Callable[[Request], str]) -> None:
        """Serve until the connection ends.

        Args:
            handle: Takes a request of the plugin, and returns an error message, or "" for an empty response.

        Raises:
            DriverError: The plugin has broken the protocol.
        """
        frames = Frames()
        try:
            async for data in self._stream:
                for channel, number, body in frames.feed(bytes(data)):
                    if channel == INCOMING:
                        error = handle(read(body, Request))
                        status = Status(code=_UNKNOWN if error else 0, message=error)
                        await self._send(framed(INCOMING, number, RESPONSE, Response(status=status)))
                    elif waiting := self._waiting.pop(number, None):
                        waiting.send_nowait(body)
        except _BROKEN:
            pass
        finally:
            for waiting in self._waiting.values():
                waiting.close()
            await trio.aclose_forcefully(self._stream)

    async def call[M: Message](self, service: str, method: str, request: Message, kind: type[M]) -> M:
        """Call a method, and return its response. Raises DriverError."""
        number = next(self._numbers)
        data = framed(OUTGOING, number, REQUEST, Request(service=service, method=method, payload=encode(request)))
        if len(data) > LENGTH_MAX:
            raise DriverError(method, "the request is too long")
        self._waiting[number], answers = trio.open_memory_channel[bytes](1)
        try:
            with trio.fail_after(ANSWER_S):
                await self._send(data)
                response = read(await answers.receive(), Response)
        except _BROKEN as error:
            raise DriverError(method, f"no answer to {method}") from error
        finally:
            self._waiting.pop(number, None)
        if response.status.code:
            raise DriverError(method, response.status.message)
        return read(response.payload, kind)

    async def _send(self, data: bytes) -> None:
        """Half a frame would end the connection, so a caller's cancellation waits."""
        async with self._sending:
            with trio.move_on_after(ANSWER_S, shield=True):
                await self._stream.send_all(data)
                return
            await trio.aclose_forcefully(self._stream)
            raise trio.TooSlowError
