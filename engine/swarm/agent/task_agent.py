"""A node's side of services: it receives assignments, hands them to the router and the executor, and reports.

Without a manager the last assignments stay in force, and reports wait.
"""

import contextlib
import logging
import math
from collections.abc import Iterator, Sequence
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import DisconnectContainer
from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.task import Observation, container_of
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.service import TaskID
from engine.drivers.interfaces.plugins import NETWORK
from engine.drivers.interfaces.swarm import SwarmDrivers
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.lib.concurrency.waiting import Notifier, until_first
from engine.lib.errors import DriverError, Rejected, ungrouped
from engine.planning.swarm.assignment.items import DEVICES, AnyItem, Assigned, DevicesItem, TaskItem
from engine.raft.peers.frames import ExecHello, ExecRequest, Frames, LogsHello, LogsRequest, Refusal, TasksHello
from engine.raft.peers.task_frames import (
    ERROR_LENGTH_MAX,
    QUIET_S,
    REPORTS_MAX,
    TO_NODE,
    AttachmentReply,
    ItemChanges,
    TaskReports,
    ToNode,
)
from engine.raft.peers.tunnel import open_tunnel
from engine.swarm.agent.attachments import NodeAttachments
from engine.swarm.agent.condition import NodeCondition
from engine.swarm.agent.executor import Executor, local_tasks, remove_task
from engine.swarm.agent.manager_access import ManagerAccess
from engine.swarm.agent.node_volumes import NodeVolumes
from engine.swarm.agent.path_prober import PathProber
from engine.swarm.agent.plugin_tasks import PluginTasks
from engine.swarm.agent.router import Router
from engine.swarm.agent.task_logs import TaskLogs
from engine.swarm.agent.task_support import TaskSupport
from engine.swarm.drivers import NodeDrivers

ROUTED_EVENTS = frozenset({"container.started", "container.connected", "container.exited"})
PLUGINS_S = 20.0
LATE_S = 3.0
RETRY_MS = 500
REPORT_S = 0.02
"""Reports are gathered for this long after each frame."""
LEAVE_S = 10.0
"""When the node leaves its swarm, its tasks get at most this grace period."""
logger = logging.getLogger("ishmael.swarm")


class TaskAgent:
    """Keeps a connection to a manager, and runs the components that act on this node's assignments."""

    def __init__(
        self,
        store: StateStore,
        drivers: NodeDrivers,
        support: TaskSupport,
        node_id: NodeID,
        managers: ManagerAccess,
        condition: NodeCondition,
    ) -> None:
        self._condition = condition
        self._store = store
        self._drivers = drivers
        self._support = support
        self._managers = managers
        self._changed = Notifier()
        self.router = Router(
            store, drivers.swarm(), support.local_networks, support.network, node_id, condition.confirm
        )
        self._volumes = NodeVolumes(store, drivers.swarm().storage, drivers.swarm().files, self._changed)
        self._tasks: dict[str, TaskItem] = {}
        self._by_container: dict[str, TaskID] = {}
        self._unrecorded: dict[TaskID, Observation] = {}
        """The observations that the swarm's log does not have yet."""
        self.attachments = NodeAttachments(store, self.router, node_id, self._changed)
        self._keyed_tasks: KeyedTasks
        self._executor: Executor

    async def run(self) -> None:
        """Run until cancelled. Containers and networks stay."""
        store = self._store
        async with trio.open_nursery() as nursery:
            self._keyed_tasks = KeyedTasks(nursery)
            self._executor = Executor(
                store,
                self._drivers,
                self._support,
                self.router,
                self._volumes,
                self._keyed_tasks,
                self._note_observation,
            )
            run_forever(nursery, "router", self.router.run)
            run_forever(nursery, "roll calls", partial(self.router.call_rolls, self._has_manager))
            prober = PathProber(self._drivers.swarm().overlays, lambda: self.router.path, self._condition)
            run_forever(nursery, "data path", prober.run)
            run_forever(nursery, "cluster volumes", self._volumes.run)
            run_forever(nursery, "assignments", self._keep_connected)
            run_forever(nursery, "plugins of the host", self._find_plugins)
            await follow_log(store, "tasks", store.log.position, "container", "network", "plugin", handle=self._follow)

    def _has_manager(self) -> bool:
        return self._condition.assignments_lost_at == math.inf

    def _follow(self, recorded: Recorded) -> None:
        if task_id := self._by_container.get(recorded.key):
            self._executor.reconcile(task_id)
        if recorded.kind == "plugin":
            self._executor.reconcile_plugins()
        if recorded.kind == "network" or recorded.event.NAME in ROUTED_EVENTS:
            self.router.refresh()
        self._changed.notify()

    def _note_observation(self, task_id: TaskID, seen: Observation) -> None:
        if task_id not in self._unrecorded or seen.follows(self._unrecorded[task_id]):
            self._unrecorded[task_id] = replace(seen, error=seen.error[:ERROR_LENGTH_MAX])
            self._changed.notify()

    async def _find_plugins(self) -> None:
        # The scheduler needs to know a node's plugins before their first use. One search finds all kinds.
        while True:
            await self._drivers.plugins.available(NETWORK)
            await trio.sleep(PLUGINS_S)

    async def _keep_connected(self) -> None:
        while True:
            try:
                async with contextlib.aclosing(await self._managers.connect(TasksHello())) as frames:
                    await until_first(partial(self._receive, frames), partial(self._send, frames))
            except DriverError as error:
                logger.debug("no assignments: %s", error.message)
            self._condition.assignments_lost_at = min(self._condition.assignments_lost_at, trio.current_time())
            await trio.sleep(self._store.entropy.below(RETRY_MS) / 1000)

    async def _receive(self, frames: Frames) -> None:
        items: dict[str, AnyItem] = {}
        while True:
            message: ToNode = Refusal("the manager does not respond")
            with trio.move_on_after(QUIET_S + LATE_S):
                message = await frames.receive(TO_NODE)
            match message:
                case ItemChanges():
                    for key, item in message.items.items():
                        if item is None:
                            items.pop(key, None)
                        else:
                            items[key] = item
                    if message.is_last:
                        self._assign(Assigned(dict(items)))
                case AttachmentReply():
                    self.attachments.handle_answer(message)
                case LogsRequest():
                    self._keyed_tasks.start(("logs", message.subscription), partial(self._send_logs, message))
                case ExecRequest():
                    self._keyed_tasks.start(("exec", message.key), partial(self._serve_exec, message))
                case Refusal():
                    raise DriverError("get assignments", message.message)

    def _assign(self, assigned: Assigned) -> None:
        self._condition.assignments_lost_at = math.inf
        self._tasks = assigned.all(TaskItem)
        self._by_container = {container_of(key): TaskID(key) for key in self._tasks}
        self.attachments.assigned = assigned
        self.router.assign(assigned)
        self._volumes.assign(assigned)
        self._condition.want_devices((assigned.get(DevicesItem, DEVICES) or DevicesItem()).names)
        self._executor.assign(assigned)
        self._changed.notify()

    async def _send(self, frames: Frames) -> None:
        """Send each difference between this node and the swarm's log once on this connection."""
        sent: dict[TaskID, Observation] = {}
        sent_others: set[object] = set()
        while True:
            changed = self._changed.next
            self._unrecorded = {key: seen for key, seen in self._unrecorded.items() if self._is_unrecorded(key, seen)}
            unsent = [pair for pair in self._unrecorded.items() if sent.get(pair[0]) != pair[1]]
            others = [*self.attachments.reports(), *self._volumes.reports.values()]
            messages: list[object] = [report for report in others if report not in sent_others]
            messages += map(TaskReports, _in_frames(unsent))
            sent = dict(self._unrecorded)
            sent_others = set(others)
            for message in messages:
                await frames.send(message)
            await trio.sleep(REPORT_S if messages else 0)
            await changed.wait()

    def _is_unrecorded(self, task_id: TaskID, seen: Observation) -> bool:
        item = self._tasks.get(task_id)
        return item is not None and not item.task.has_ended and seen.follows(item.task.seen)

    def _has_ended(self, task_id: str) -> bool:
        return task_id in self._tasks and self._tasks[task_id].task.has_ended

    async def _serve_exec(self, request: ExecRequest) -> None:
        if (serve := self._support.api.serve) is None:
            return  # The manager asks again.
        with contextlib.suppress(DriverError):
            frames = await self._managers.connect(ExecHello(request.key), request.address)
            async with contextlib.aclosing(frames), open_tunnel(frames) as tunnel:
                await serve(tunnel, request.task_id, request.actor)

    async def _send_logs(self, request: LogsRequest) -> None:
        with contextlib.suppress(DriverError):  # The client has left, or the manager asks again.
            frames = await self._managers.connect(LogsHello(request.subscription), request.address)
            async with contextlib.aclosing(frames):
                await TaskLogs(
                    self._store,
                    self._drivers.logs,
                    self._drivers.folders,
                    request,
                    frames,
                    self._changed,
                    self._has_ended,
                ).run()


def _in_frames(reports: Sequence[tuple[TaskID, Observation]]) -> Iterator[dict[TaskID, Observation]]:
    # A report with ports may be long, and gets a frame of its own.
    yield from ({key: seen} for key, seen in reports if seen.ports or seen.ipv6_ports)
    short = [(key, seen) for key, seen in reports if not (seen.ports or seen.ipv6_ports)]
    yield from (dict(short[start : start + REPORTS_MAX]) for start in range(0, len(short), REPORTS_MAX))


async def clear_node(store: StateStore, drivers: SwarmDrivers, support: TaskSupport) -> None:
    """Remove the tasks and networks of a swarm that this node has left.

    As in moby, the volumes of the tasks stay. Standalone containers only lose those networks.
    Idempotent. Raises DriverError.
    """
    with ungrouped():
        async with trio.open_nursery() as nursery:
            for task_id in sorted(local_tasks(store, drivers.files)):
                nursery.start_soon(partial(remove_task, volumes=False), store, drivers.files, TaskID(task_id), LEAVE_S)
    await NodeVolumes(store, drivers.storage, drivers.files, Notifier()).clear()
    for container in store.views.containers:
        has_plugin = any(
            endpoint.link is not None and endpoint.link.gateway_service for endpoint in container.endpoints
        )
        for attachment in container.networks:
            network = store.views.networks.get(attachment.network_id) or store.views.networks.named(attachment.name)
            if network is not None and (
                network.settings.of_swarm or (attachment.name == GATEWAY_NETWORK and not has_plugin)
            ):
                key = container.container_id
                leave = DisconnectContainer(
                    container_id=key, at=store.clock.now_ns(), network_id=network.network_id, name=attachment.name
                )
                with contextlib.suppress(Rejected):  # It is being removed.
                    await store.report("agent", "leave", leave)
                    await store.pump.until(CONTAINER, key, lambda now: not now.disconnecting)
    await Router(store, drivers, support.local_networks, support.network, NodeID("")).clear()
    plugins = PluginTasks(support.plugins)
    for plugin in plugins.installed():
        await plugins.remove(plugin.release.service_id)
