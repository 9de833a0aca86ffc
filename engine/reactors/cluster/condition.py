"""What the parts of a node have found out about its ability to work. Its heartbeats carry that to the leader."""

from __future__ import annotations

import math

import trio

from engine.aggregates.node import NO_ASSIGNMENTS, STRANDED

ASSIGNMENTS_S = 25.0
"""How long a node that reaches the leader may be without assignments: enough to try five managers in vain."""


class NodeCondition:
    """The node's parts write the attributes, and its session reads them."""

    def __init__(self) -> None:
        self.assignments_lost_at = trio.current_time()
        """Infinite while a manager serves this node's assignments."""
        self.session_began_at = math.inf
        """Infinite while there is no session with the leader."""
        self.is_stranded = False
        """Whether the host has lost the address that the node advertises."""

    @property
    def problem(self) -> str:
        """Why the node cannot work; "" if it can. Time without a leader does not count, as nobody gets assignments."""
        if self.is_stranded:
            return STRANDED
        waited_s = trio.current_time() - max(self.assignments_lost_at, self.session_began_at)
        return NO_ASSIGNMENTS if waited_s > ASSIGNMENTS_S else ""
