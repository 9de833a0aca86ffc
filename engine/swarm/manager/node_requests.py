"""Asks nodes to connect to this manager. Workers do not listen, and any manager may have their link."""

import contextlib

import trio

from engine.lib.errors import DriverError
from engine.raft.core.messages import PeerID
from engine.raft.peers.frames import NodeRequest
from engine.swarm.manager.dispatcher import Dispatcher
from engine.swarm.manager.replica import Replica

RETRY_S = 1.0
ANSWER_S = 5.0
"""A node that has not connected by then counts as unavailable."""


def ask_nodes(replica: Replica, dispatcher: Dispatcher, request: NodeRequest, nursery: trio.Nursery) -> None:
    """Give a request to all managers, each of which passes it on to the nodes that it serves. It may get lost."""

    async def forward(peer: PeerID) -> None:
        with trio.move_on_after(ANSWER_S), contextlib.suppress(DriverError):
            async with contextlib.aclosing((await replica.directory.dial(peer)).frames) as frames:
                await frames.send(request)

    dispatcher.pass_on(request)
    for node in replica.views.nodes:
        if node.peer and node.id != replica.membership.node_id:
            nursery.start_soon(forward, PeerID(node.peer))
