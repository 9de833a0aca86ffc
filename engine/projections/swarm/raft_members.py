"""The numbers of all Raft members that a swarm has ever had, and the ids of the nodes that were removed."""

import msgspec

from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.node import NodeAdmitted, NodeManagerChanged, NodeRemoved


class MemberHistory:
    """A projection. Certificates of former members are still valid, so nodes are told to refuse them."""

    name = "members-ever"
    kinds = frozenset({"node"})

    def __init__(self) -> None:
        self.peers: set[int] = set()
        self.removed_nodes: set[str] = set()

    def apply(self, recorded: Recorded) -> None:
        if isinstance(recorded.event, NodeAdmitted | NodeManagerChanged) and recorded.event.peer:
            self.peers.add(recorded.event.peer)
        elif isinstance(recorded.event, NodeRemoved):
            self.removed_nodes.add(recorded.key)

    def dump(self) -> object:
        return sorted(self.peers), sorted(self.removed_nodes)

    def restore(self, dumped: bytes) -> None:
        self.peers, self.removed_nodes = msgspec.msgpack.decode(dumped, type=tuple[set[int], set[str]])

    def reset(self) -> None:
        self.peers = set()
        self.removed_nodes = set()
