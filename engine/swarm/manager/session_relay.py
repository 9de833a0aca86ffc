"""A follower passes on the sessions of nodes that reach it, but not the leader."""

import contextlib
from collections.abc import Awaitable, Callable
from functools import partial

import msgspec
import trio

from engine.aggregates.values.swarm.cluster import NodeID
from engine.drivers.interfaces.peers import PeerGone
from engine.lib.concurrency.waiting import until_first
from engine.raft.core.messages import PeerID
from engine.raft.peers.frames import Frames, Relayed, RelayHello
from engine.raft.peers.secure import SecureStream

RELAYS_MAX = 32
"""Each relay takes one of this manager's connections to the leader, and Raft needs some too."""
CONNECT_S = 1.0
"""The leader may be dead, and the node must soon ask for the next one."""
_ANY_FRAME: msgspec.msgpack.Decoder[object] = msgspec.msgpack.Decoder(msgspec.Raw)


class SessionRelay:
    """The sessions that this follower relays.

    Args:
        dial: Connects to another manager.
    """

    def __init__(self, dial: Callable[[PeerID], Awaitable[SecureStream]]) -> None:
        self._dial = dial
        self._scopes: dict[NodeID, trio.CancelScope] = {}

    async def serve(self, frames: Frames, hello: RelayHello, leader: PeerID, address: str) -> bool:
        """Pass frames both ways until a side ends, or the node opens another session.

        Returns:
            False if the session cannot be relayed. Nothing was sent to the node then.
        Raises:
            PeerGone: A connection has ended.
        """
        if previous := self._scopes.get(hello.node_id):
            previous.cancel()
        elif len(self._scopes) >= RELAYS_MAX:
            return False
        with trio.CancelScope() as scope:
            self._scopes[hello.node_id] = scope
            try:
                upstream = await self._connect(leader)
                if upstream is None:
                    return False
                async with contextlib.aclosing(upstream):
                    await upstream.send(hello)
                    await frames.send(Relayed(address))
                    await until_first(partial(_copy, frames, upstream), partial(_copy, upstream, frames))
            finally:
                if self._scopes.get(hello.node_id) is scope:
                    del self._scopes[hello.node_id]
        return True

    async def _connect(self, leader: PeerID) -> Frames | None:
        with trio.move_on_after(CONNECT_S), contextlib.suppress(PeerGone):
            return (await self._dial(leader)).frames
        return None


async def _copy(source: Frames, target: Frames) -> None:
    while True:
        await target.send(await source.receive(_ANY_FRAME))
