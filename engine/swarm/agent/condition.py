"""What the components of a node have found out about it. Its heartbeats carry that to the leader."""

import math
from collections.abc import Callable, Collection

import trio

from engine.aggregates.swarm.node import CANNOT_START, DISK_FULL, NO_ASSIGNMENTS, STRANDED
from engine.aggregates.values.swarm.data_path import PathFault
from engine.aggregates.values.swarm.service import TaskID
from engine.lib.concurrency.waiting import Notifier

WITHDRAWN_MAX = 200
"""This many ids fit into a heartbeat."""
ASSIGNMENTS_S = 25.0
"""How long a node that reaches the leader may be without assignments: enough to try five managers in vain."""
WAS_LATE_S = 10.0
"""How long a node reports that it was late. This spans the time between two of its measurements."""


class NodeCondition:
    """The state of a node's host and agent. Its components write the attributes, and its session reads them.

    Args:
        report_now: Sends a heartbeat at once.
    """

    def __init__(self, report_now: Callable[[], None]) -> None:
        self._report_now = report_now
        self.withdrawn: tuple[TaskID, ...] = ()
        """The draining tasks that are out of this node's load balancers."""
        self.withdrawals = Notifier()
        """Notified when this node has withdrawn more tasks, and on the leader also when another one has."""
        self.assignments_lost_at = trio.current_time()
        """Infinite while a manager serves this node's assignments."""
        self.session_began_at = math.inf
        """Infinite while there is no session with the leader."""
        self.has_routes = trio.Event()
        """Set when the router has first applied assignments. Saved ones count, because a reboot removes them."""
        self.wanted_devices: tuple[str, ...] = ()
        self.wanted_devices_changed = Notifier()
        self.devices: tuple[str, ...] = ()
        """The wanted devices that the host has."""
        self.is_stranded = False
        """Whether the host has lost the address that the node advertises."""
        self.is_disk_full = False
        self.cannot_start = False
        """Whether the host has a condition that stops containers."""
        self.path_faults: tuple[PathFault, ...] = ()
        self.late_at = -math.inf
        """When the event loop was last too slow for probes."""
        self.down_peers: tuple[int, ...] = ()
        """The peers in `path_faults` that the leader knows to be down."""

    def confirm(self, withdrawn: Collection[TaskID]) -> None:
        """Replace `withdrawn`. If they are many, all nodes confirm the lowest ids first.

        The router calls this whenever it has applied assignments.
        """
        self.has_routes.set()
        before, self.withdrawn = self.withdrawn, tuple(sorted(withdrawn)[:WITHDRAWN_MAX])
        if set(self.withdrawn).difference(before):
            self._report_now()
            self.withdrawals.notify()

    def want_devices(self, names: tuple[str, ...]) -> None:
        if names != self.wanted_devices:
            self.wanted_devices = names
            self.wanted_devices_changed.notify()

    @property
    def was_late(self) -> bool:
        return trio.current_time() - self.late_at < WAS_LATE_S

    @property
    def down_reason(self) -> str:
        """Why the leader should report this node as down, or "".

        Time without a leader does not count, because nobody gets assignments then.
        """
        if self.is_stranded:
            return STRANDED
        if self.is_disk_full:
            return DISK_FULL
        waited_s = trio.current_time() - max(self.assignments_lost_at, self.session_began_at)
        if waited_s > ASSIGNMENTS_S:
            return NO_ASSIGNMENTS
        return CANNOT_START if self.cannot_start else ""
