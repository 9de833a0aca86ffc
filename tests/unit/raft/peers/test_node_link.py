"""A manager sends assignments to many nodes without holding up its other work."""

import trio
import trio.testing

from engine.aggregates.values.swarm.cluster import NodeID
from engine.planning.swarm.assignment.items import PEERS, PeersItem
from engine.raft.peers.frames import Frames
from engine.swarm.manager.node_link import NodeLink

NODES = 100


async def test_other_tasks_run_while_a_change_goes_to_all_nodes(nursery: trio.Nursery) -> None:
    turns = trio.Lock()
    sent: list[int] = []
    for number in range(NODES):
        stream = trio.testing.MemorySendStream(send_all_hook=lambda number=number: note(sent, number))
        link = NodeLink(Frames(stream), NodeID(str(number)), nursery, None, turns)
        link.assign({PEERS: PeersItem(port=4789)})
    while (before := len(sent)) < NODES:
        await trio.lowlevel.checkpoint()
        assert len(sent) - before <= 3


async def note(sent: list[int], number: int) -> None:
    sent.append(number)
