"""The numbers of all Raft members that a swarm has ever had, also those of nodes that were removed."""

from __future__ import annotations

import msgspec

from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.node import NodeAdmitted, NodeManagerChanged


class MemberHistory:
    """A projection. Certificates of former members are still valid, so nodes are told to refuse them."""

    name = "members-ever"
    kinds = frozenset({"node"})

    def __init__(self) -> None:
        self.peers: set[int] = set()

    def apply(self, recorded: Recorded) -> None:
        if isinstance(recorded.event, NodeAdmitted | NodeManagerChanged) and recorded.event.peer:
            self.peers.add(recorded.event.peer)

    def dump(self) -> object:
        return sorted(self.peers)

    def restore(self, dumped: bytes) -> None:
        self.peers = msgspec.msgpack.decode(dumped, type=set[int])

    def reset(self) -> None:
        self.peers = set()
