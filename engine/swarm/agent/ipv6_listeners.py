"""Finds the published ports on which this node's tasks listen with IPv6. The mesh sends IPv6 clients only to those.

The kernel announces no new listener, so a task is checked often while it is young, and seldom later.
"""

import logging
import os
from collections.abc import Callable
from functools import partial

import trio

from engine.aggregates.container.state import ContainerState
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.swarm.cluster import SECOND_NS
from engine.aggregates.values.swarm.service import TaskID
from engine.drivers.interfaces.network import Sandboxes
from engine.drivers.interfaces.swarm import Overlays
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.lib.errors import DriverError
from engine.planning.swarm.assignment.items import Assigned, SpecItem, spec_key

PAUSE_S_MIN, PAUSE_S_MAX = 0.1, 60.0
PAUSE_OF_AGE = 0.25
logger = logging.getLogger("ishmael.swarm")


class Ipv6Listeners:
    """Polls the listening sockets of tasks.

    Args:
        check_again: Called when a task's next check is due.
    """

    def __init__(
        self,
        store: StateStore,
        sandboxes: Sandboxes,
        overlays: Overlays,
        keyed_tasks: KeyedTasks,
        check_again: Callable[[TaskID], None],
    ) -> None:
        self._store = store
        self._sandboxes = sandboxes
        self._overlays = overlays
        self._keyed_tasks = keyed_tasks
        self._last_warning = ""
        self._check_again = check_again

    async def listening_ports(self, task: TaskState, container: ContainerState, assigned: Assigned) -> tuple[str, ...]:
        """Return `Observation.ipv6_ports` for a running task, which is then prepared for those clients."""
        store = self._store
        item = assigned.get(SpecItem, spec_key(task))
        gateway = store.views.networks.named(GATEWAY_NETWORK)
        endpoint = gateway.endpoints.get(container.container_id) if gateway is not None else None
        if item is None or endpoint is None or not (item.spec.needs_ingress and assigned.swarm.has_ipv6):
            return ()
        age_s = (store.clock.now_ns() - container.started_at) / SECOND_NS
        self._keyed_tasks.start(("listeners", task.id), partial(self._pause, task.id, age_s))
        # Replies of UDP would follow the default route of another network.
        has_other_default_route = not endpoint.ipv6_gateway and any(other.ipv6_gateway for other in container.endpoints)
        ports = {
            port.target
            for port in item.spec.endpoint.ports
            if port.is_ingress and not (has_other_default_route and port.protocol == "udp")
        }
        try:
            netns_fd = await self._sandboxes.enter(container.container_id, container.pid)
        except DriverError:  # It has just ended.
            return ()
        try:
            admitted = await self._overlays.admit_ipv6(netns_fd, endpoint, ports)
        except DriverError as error:
            if error.message != self._last_warning:
                logger.warning("%s cannot see the addresses of IPv6 clients: %s", container.name, error.message)
            self._last_warning = error.message
            return ()
        finally:
            os.close(netns_fd)
        return tuple(sorted(admitted.union(task.seen.ipv6_ports)))

    async def _pause(self, task_id: TaskID, age_s: float) -> None:
        await trio.sleep(min(max(age_s * PAUSE_OF_AGE, PAUSE_S_MIN), PAUSE_S_MAX))
        self._check_again(task_id)
