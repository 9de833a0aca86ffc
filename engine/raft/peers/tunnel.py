"""A stream of bytes in both directions, on a connection that has no other purpose.

The kernel ends a connection between nodes whose receiver takes nothing for some seconds, but the user of a tunnel may
pause for hours. So each side always reads, and a sender waits for *credit*: the bytes that the other side has used.
"""

import contextlib
from collections.abc import AsyncIterator
from typing import Annotated

import msgspec
import trio

from engine.lib.concurrency.background import cancelled_at_exit
from engine.lib.concurrency.waiting import Notifier
from engine.raft.peers.frames import Frames, PeerGone, Refusal

CHUNK_BYTES = 64 << 10
WINDOW_BYTES = 512 << 10
"""The most that a side may send before the other one has used it."""
KEEPALIVE_S = 3.0
SILENCE_S = 15.0
"""A shell may be idle for hours, so only missing keepalives show that the other node is lost."""
type _Frame = bytes | Annotated[int, msgspec.Meta(ge=0)] | Refusal | None
"""Data, credit (also as a keepalive), or None for the end of the sender's data."""
_FRAME: msgspec.msgpack.Decoder[_Frame] = msgspec.msgpack.Decoder(_Frame)


class Tunnel:
    """Implements `TaskConnection`. One task may send while another receives. Methods raise PeerGone."""

    def __init__(self, frames: Frames) -> None:
        self._frames = frames
        self._send_lock = trio.Lock()
        self._changed = Notifier()
        self._credit = WINDOW_BYTES
        self._received = bytearray()
        self._used = 0
        """The bytes that `receive` has returned, and for which the other side has no credit yet."""
        self._is_at_end = False
        self._failure = ""

    async def send(self, data: bytes) -> None:
        for start in range(0, len(data), CHUNK_BYTES):
            chunk = data[start : start + CHUNK_BYTES]
            while self._credit < len(chunk):
                await self._wait()
            self._credit -= len(chunk)
            await self._send(chunk)

    async def send_eof(self) -> None:
        await self._send(None)

    async def receive(self) -> bytes:
        """Return the next bytes, or b"" once at their end. A later call waits until the connection fails."""
        await trio.lowlevel.checkpoint()
        while not (self._received or self._is_at_end):
            await self._wait()
        data = bytes(self._received[:CHUNK_BYTES])
        del self._received[:CHUNK_BYTES]
        self._is_at_end &= bool(data)
        self._used += len(data)
        self._changed.notify()
        return data

    async def _wait(self) -> None:
        if self._failure:
            raise PeerGone(self._failure)
        await self._changed.next.wait()

    async def _send(self, frame: _Frame) -> None:
        async with self._send_lock:
            await self._frames.send(frame)

    async def read_frames(self) -> None:
        """Run until the connection fails. `receive` reports that after the data that has arrived."""
        while not self._failure:
            frame: _Frame = Refusal("the other node does not respond")
            try:
                with trio.move_on_after(SILENCE_S):
                    frame = await self._frames.receive(_FRAME)
            except PeerGone as error:
                frame = Refusal(error.message)
            match frame:
                case bytes() if len(self._received) + len(frame) <= WINDOW_BYTES:
                    self._received += frame
                case bytes():
                    self._failure = "the other node sends more than it may"
                case int():
                    self._credit += frame
                case Refusal():
                    self._failure = frame.message or "the other node refuses"
                case None:
                    self._is_at_end = True
            self._changed.notify()

    async def send_credit(self) -> None:
        """Run until the connection fails."""
        with contextlib.suppress(PeerGone):  # `read_frames` notices it too.
            while True:
                with trio.move_on_after(KEEPALIVE_S):
                    while self._used < WINDOW_BYTES // 4:
                        await self._changed.next.wait()
                credit, self._used = self._used, 0
                await self._send(credit)


@contextlib.asynccontextmanager
async def open_tunnel(frames: Frames) -> AsyncIterator[Tunnel]:
    """Use a connection as a tunnel during the block. The caller closes the connection."""
    tunnel = Tunnel(frames)
    async with cancelled_at_exit() as nursery:
        nursery.start_soon(tunnel.read_frames, name="tunnel reader")
        nursery.start_soon(tunnel.send_credit, name="tunnel credit")
        yield tunnel
