"""A stream of bytes in both directions, on a connection that has no other purpose."""

import contextlib
from collections.abc import AsyncIterator

import msgspec
import trio

from engine.lib.concurrency.background import cancelled_at_exit
from engine.raft.peers.frames import Frames, PeerGone, Refusal

CHUNK_BYTES = 64 << 10
KEEPALIVE_S = 3.0
SILENCE_S = 15.0
"""A shell may be idle for hours, so only missing keepalives show that the other node is lost."""
_FRAME: msgspec.msgpack.Decoder[bytes | Refusal | None] = msgspec.msgpack.Decoder(bytes | Refusal | None)
"""Data, b"" as a keepalive, or None for the end of the sender's data."""


class Tunnel:
    """Implements `TaskConnection`. One task may send while another receives. Methods raise PeerGone."""

    def __init__(self, frames: Frames) -> None:
        self._frames = frames
        self._send_lock = trio.Lock()

    async def send(self, data: bytes) -> None:
        for start in range(0, len(data), CHUNK_BYTES):
            await self._send(data[start : start + CHUNK_BYTES])

    async def send_eof(self) -> None:
        await self._send(None)

    async def receive(self) -> bytes:
        """Return the next bytes, or b"" once at their end. A later call waits until the connection fails."""
        while True:
            frame: bytes | Refusal | None = Refusal("the other node does not respond")
            with trio.move_on_after(SILENCE_S):
                frame = await self._frames.receive(_FRAME)
            if isinstance(frame, Refusal):
                raise PeerGone(frame.message)
            if frame != b"":
                return frame or b""

    async def _send(self, frame: bytes | None) -> None:
        async with self._send_lock:
            await self._frames.send(frame)

    async def send_keepalives(self) -> None:
        with contextlib.suppress(PeerGone):  # `receive` reports it, after the data that has arrived.
            while True:
                await trio.sleep(KEEPALIVE_S)
                await self._send(b"")


@contextlib.asynccontextmanager
async def open_tunnel(frames: Frames) -> AsyncIterator[Tunnel]:
    """Use a connection as a tunnel during the block. The caller closes the connection."""
    tunnel = Tunnel(frames)
    async with cancelled_at_exit() as nursery:
        nursery.start_soon(tunnel.send_keepalives, name="keepalives")
        yield tunnel
