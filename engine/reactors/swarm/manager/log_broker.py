"""`docker service logs` on the manager that was asked (SWM-17).

It tells all managers which nodes it wants to hear, and each passes that on to the nodes that it serves. Those connect
to this manager, so their lines hold up nothing else. A slow client slows the nodes down; nothing is buffered.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncGenerator
from functools import partial
from typing import TYPE_CHECKING

import trio
from msgspec.structs import replace

from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.swarm.cluster import ID_BYTES, NodeID, new_id
from engine.concurrency.waiting import Notifier, until_first
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.errors import DriverError
from engine.gocompat.rfc3339 import fixed_time
from engine.peers.frames import Frames, LogsRequest
from engine.peers.task_frames import ERROR_LENGTH_MAX, LOG_LINES, LogLines
from engine.planning.swarm.assignment.containers import NODE_LABEL, SERVICE_LABEL, TASK_LABEL
from engine.raft.core.messages import PeerID
from engine.reactors.swarm.manager.dispatcher import Dispatcher

if TYPE_CHECKING:
    from engine.reactors.swarm.manager.manager import Manager

ERRORS_MAX = 20
TIME_LENGTH = 40
ASK_AGAIN_S = 1.0
ANSWER_S = 5.0
"""Without `follow`, the logs of a node that has not connected by then are reported as missing."""


class _Subscription:
    """connected: the nodes that send now. finished: those that have sent everything. resume: see `LogsRequest`."""

    def __init__(self, wanted: LogsRequest) -> None:
        self.wanted = wanted
        self.sender, self.receiver = trio.open_memory_channel[tuple[NodeID, LogLines]](0)
        self.connected: set[NodeID] = set()
        self.finished: set[NodeID] = set()
        self.resume: dict[str, str] = {}
        self.changed = Notifier()
        self.closed = trio.Event()


class LogBroker:
    def __init__(self, manager: Manager, dispatcher: Dispatcher) -> None:
        self._manager = manager
        self._dispatcher = dispatcher
        self._subscriptions: dict[str, _Subscription] = {}

    async def read(
        self, service_id: str, task_id: str, query: LogQuery, nursery: trio.Nursery
    ) -> AsyncGenerator[list[LogEntry]]:
        """Yield the lines of a service's tasks, or of one task, with the ids of node, service and task among their
        attributes. nursery: outlives the reading. Raises DriverError at the end if some logs are missing."""
        manager, errors = self._manager, list[str]()
        key = new_id(manager.random(ID_BYTES))
        wanted = LogsRequest(key, manager.addresses.advertise, service_id, task_id, query, history=manager.history)
        subscription = self._subscriptions[key] = _Subscription(wanted)
        nursery.start_soon(until_first, partial(self._gather, subscription), subscription.closed.wait)
        try:
            async for node_id, batch in subscription.receiver:
                ids = {NODE_LABEL: node_id, SERVICE_LABEL: service_id, TASK_LABEL: batch.task_id}
                errors += [batch.error] if batch.error and len(errors) < ERRORS_MAX else []
                yield [
                    LogEntry(text, stream, time, {**(attrs or {}), **ids}) for text, stream, time, attrs in batch.lines
                ]
        finally:
            subscription.closed.set()
            del self._subscriptions[key]
        errors += [f"node {each} is not available" for each in sorted(self._nodes(wanted) - subscription.finished)]
        if errors:
            words = "warning: incomplete log stream. some logs could not be retrieved for the following reasons"
            raise DriverError("read logs", f"{words}: {', '.join(errors)}")

    def close(self) -> None:
        """End all readings, because the manager stops."""
        for subscription in self._subscriptions.values():
            subscription.closed.set()

    def _nodes(self, wanted: LogsRequest) -> set[NodeID]:
        tasks = self._manager.views.tasks.of(wanted.service_id)
        return {task.node_id for task in tasks if task.node_id and wanted.task_id in ("", task.id)}

    async def _gather(self, subscription: _Subscription) -> None:
        """Ask for the nodes that are missing, until all have finished, or with `follow` until the service is gone."""
        views, wanted, deadline = self._manager.views, subscription.wanted, trio.current_time() + ANSWER_S

        def missing() -> list[NodeID]:
            nodes = self._nodes(wanted) - subscription.connected - subscription.finished
            if not wanted.query.follow and trio.current_time() > deadline:
                return []
            return sorted(key for key in nodes if (node := views.nodes.get(key)) and node.status is NodeStatus.READY)

        def goes_on() -> bool:
            if wanted.query.follow:
                return (
                    views.tasks.get(wanted.task_id) if wanted.task_id else views.services.get(wanted.service_id)
                ) is not None
            return bool(subscription.connected or missing())

        async with subscription.sender, trio.open_nursery() as asking:
            while goes_on():
                if nodes := missing():
                    resume = subscription.resume = {
                        key: at for key, at in subscription.resume.items() if views.tasks.get(key)
                    }
                    self._ask(replace(wanted, nodes=tuple(nodes), resume=dict(resume)), asking)
                with trio.move_on_after(ASK_AGAIN_S):
                    while goes_on():
                        await subscription.changed.next.wait()
            asking.cancel_scope.cancel()

    def _ask(self, wanted: LogsRequest, nursery: trio.Nursery) -> None:
        async def tell(peer: PeerID) -> None:
            with trio.move_on_after(ANSWER_S), contextlib.suppress(DriverError):  # It is asked again.
                async with contextlib.aclosing((await self._manager.dial(peer)).frames) as frames:
                    await frames.send(wanted)

        self._dispatcher.ask_for_logs(wanted)
        for node in self._manager.views.nodes:
            if node.peer and node.id != self._manager.node_id:
                nursery.start_soon(tell, PeerID(node.peer))

    async def serve(self, frames: Frames, node_id: NodeID, key: str) -> None:
        """Take a node's lines until they end, or the client leaves. Raises PeerGone."""
        subscription = self._subscriptions.get(key)
        if subscription is None or node_id in subscription.connected | subscription.finished:
            return
        wanted = subscription.wanted
        if node_id not in self._nodes(wanted):
            return

        async def receive() -> None:
            with contextlib.suppress(trio.ClosedResourceError):
                while (batch := await frames.receive(LOG_LINES)) is not None:
                    task = self._manager.views.tasks.get(batch.task_id)
                    if task is not None and task.node_id == node_id and _is_asked_for(task, wanted):
                        await subscription.sender.send((node_id, _checked(batch)))
                        subscription.resume.update((task.id, time[:TIME_LENGTH]) for _, _, time, _ in batch.lines[-1:])
                    await frames.send(True)
                subscription.finished.add(node_id)

        subscription.connected.add(node_id)
        try:
            await until_first(receive, subscription.closed.wait)
        finally:
            subscription.connected.remove(node_id)
            subscription.changed.notify()


def _is_asked_for(task: TaskState, wanted: LogsRequest) -> bool:
    return task.service_id == wanted.service_id and wanted.task_id in ("", task.id)


def _checked(batch: LogLines) -> LogLines:
    """One node's invalid lines must not end the logs of the others."""
    try:
        for _, _, time, _ in batch.lines:
            fixed_time(time)
    except (ValueError, OverflowError):
        return LogLines(batch.task_id, error=f"task {batch.task_id}: a line has an invalid time")
    return replace(batch, error=batch.error[:ERROR_LENGTH_MAX])
