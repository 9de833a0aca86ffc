"""A connection in memory, so that a manager's own node talks to it as any other node does."""

from typing import override

import trio

from engine.raft.peers.frames import Frames


class _End(trio.abc.Stream):
    def __init__(self, outgoing: trio.MemorySendChannel[bytes], incoming: trio.MemoryReceiveChannel[bytes]) -> None:
        self._outgoing = outgoing
        self._incoming = incoming

    @override
    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._outgoing.send(bytes(data))

    @override
    async def wait_send_all_might_not_block(self) -> None:
        await trio.lowlevel.checkpoint()

    @override
    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return a whole frame even if it is longer than max_bytes, which `Frames` allows."""
        return await anext(self._incoming, b"")

    @override
    async def aclose(self) -> None:
        self._outgoing.close()
        self._incoming.close()


def loopback() -> tuple[Frames, Frames]:
    """Return the two ends of a new connection."""
    client_send, server_receive = trio.open_memory_channel[bytes](1)
    server_send, client_receive = trio.open_memory_channel[bytes](1)
    return Frames(_End(client_send, client_receive)), Frames(_End(server_send, server_receive))
