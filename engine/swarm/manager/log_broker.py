"""`docker service logs` on the manager that was asked.

It tells all managers which nodes it wants to hear, and each passes that on to the nodes that it serves. Those connect
to this manager, so their lines hold up nothing else. A slow client slows the nodes down; nothing is buffered.
"""

import contextlib
from collections.abc import AsyncGenerator
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.swarm.cluster import ID_BYTES, TASK_LABEL, NodeID, new_id
from engine.drivers.interfaces.logs import LogEntry, LogQuery
from engine.lib.concurrency.waiting import Notifier, until_first
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError
from engine.lib.gocompat.rfc3339 import fixed_time
from engine.planning.swarm.assignment.containers import NODE_LABEL, SERVICE_LABEL
from engine.raft.peers.frames import Frames, LogsRequest
from engine.raft.peers.task_frames import ERROR_LENGTH_MAX, LOG_LINES, LogLines
from engine.swarm.manager.dispatcher import Dispatcher
from engine.swarm.manager.node_requests import ANSWER_S, RETRY_S, ask_nodes
from engine.swarm.manager.replica import Replica

ERRORS_MAX = 20
TIME_LENGTH = 40


class _Subscription:
    """One client's request for logs.

    Attributes:
        connected: The nodes that send now.
        finished: The nodes that have sent everything.
        resume: See `LogsRequest.resume`.
    """

    def __init__(self, request: LogsRequest) -> None:
        self.request = request
        self.sender, self.receiver = trio.open_memory_channel[tuple[NodeID, LogLines]](0)
        self.connected: set[NodeID] = set()
        self.finished: set[NodeID] = set()
        self.resume: dict[str, str] = {}
        self.changed = Notifier()
        self.closed = trio.Event()


class LogBroker:
    """Gathers the logs of tasks from their nodes."""

    def __init__(self, replica: Replica, dispatcher: Dispatcher, entropy: Entropy) -> None:
        self._replica = replica
        self._membership = replica.membership
        self._views = replica.views
        self._entropy = entropy
        self._dispatcher = dispatcher
        self._subscriptions: dict[str, _Subscription] = {}

    async def read(
        self, service_id: str, task_id: str, query: LogQuery, nursery: trio.Nursery
    ) -> AsyncGenerator[list[LogEntry]]:
        """Yield batches of lines, with the ids of node, service and task among their attributes.

        Args:
            service_id: The service whose tasks are read.
            task_id: Read only this task; "" for all.
            query: Which lines, and whether to follow.
            nursery: Must outlive the generator.

        Raises:
            DriverError: At the end, if some logs are missing.
        """
        errors: list[str] = []
        key = new_id(self._entropy.token(ID_BYTES))
        address = self._membership.addresses.advertise
        request = LogsRequest(key, address, service_id, task_id, query, history=self._membership.history)
        subscription = self._subscriptions[key] = _Subscription(request)
        nursery.start_soon(until_first, partial(self._request_until_done, subscription), subscription.closed.wait)
        try:
            async for node_id, batch in subscription.receiver:
                ids = {NODE_LABEL: node_id, SERVICE_LABEL: service_id, TASK_LABEL: batch.task_id}
                if batch.error and len(errors) < ERRORS_MAX:
                    errors.append(batch.error)
                yield [
                    LogEntry(text, stream, time, {**(attrs or {}), **ids}) for text, stream, time, attrs in batch.lines
                ]
        finally:
            subscription.closed.set()
            del self._subscriptions[key]
        unavailable = sorted(self._nodes(request) - subscription.finished)
        errors += [f"node {node_id} is not available" for node_id in unavailable]
        if errors:
            message = "warning: incomplete log stream. some logs could not be retrieved for the following reasons"
            raise DriverError("read logs", f"{message}: {', '.join(errors)}")

    def close(self) -> None:
        """End all readings, because the manager stops."""
        for subscription in self._subscriptions.values():
            subscription.closed.set()

    def _nodes(self, request: LogsRequest) -> set[NodeID]:
        tasks = self._views.tasks.of(request.service_id)
        return {task.node_id for task in tasks if task.node_id and request.task_id in ("", task.id)}

    async def _request_until_done(self, subscription: _Subscription) -> None:
        """Ask for the nodes that are missing, until all have finished, or while there is something to follow."""
        views = self._views
        request = subscription.request
        deadline = trio.current_time() + ANSWER_S

        def follows() -> bool:
            task = views.tasks.get(request.task_id)
            return request.query.follow and not (task is not None and task.has_ended)

        def missing_nodes() -> list[NodeID]:
            nodes = self._nodes(request) - subscription.connected - subscription.finished
            if not follows() and trio.current_time() > deadline:
                return []
            return sorted(key for key in nodes if (node := views.nodes.get(key)) and node.status is NodeStatus.READY)

        def is_incomplete() -> bool:
            if follows():
                return (
                    views.tasks.get(request.task_id) if request.task_id else views.services.get(request.service_id)
                ) is not None
            return bool(subscription.connected or missing_nodes())

        async with subscription.sender, trio.open_nursery() as nursery:
            while is_incomplete():
                if nodes := missing_nodes():
                    resume = subscription.resume = {
                        key: at for key, at in subscription.resume.items() if views.tasks.get(key)
                    }
                    missing = replace(request, nodes=tuple(nodes), resume=dict(resume))
                    ask_nodes(self._replica, self._dispatcher, missing, nursery)
                with trio.move_on_after(RETRY_S):
                    while is_incomplete():
                        await subscription.changed.next.wait()
            nursery.cancel_scope.cancel()

    async def serve(self, frames: Frames, node_id: NodeID, key: str) -> None:
        """Take a node's lines until they end, or the client leaves. Raises PeerGone."""
        subscription = self._subscriptions.get(key)
        if subscription is None or node_id in subscription.connected | subscription.finished:
            return
        request = subscription.request
        if node_id not in self._nodes(request):
            return

        async def receive() -> None:
            with contextlib.suppress(trio.ClosedResourceError):
                while (batch := await frames.receive(LOG_LINES)) is not None:
                    task = self._views.tasks.get(batch.task_id)
                    if task is not None and task.node_id == node_id and _is_requested(task, request):
                        await subscription.sender.send((node_id, _sanitized(batch)))
                        subscription.resume.update((task.id, time[:TIME_LENGTH]) for _, _, time, _ in batch.lines[-1:])
                    await frames.send(True)
                subscription.finished.add(node_id)

        subscription.connected.add(node_id)
        try:
            await until_first(receive, subscription.closed.wait)
        finally:
            subscription.connected.remove(node_id)
            subscription.changed.notify()


def _is_requested(task: TaskState, request: LogsRequest) -> bool:
    return task.service_id == request.service_id and request.task_id in ("", task.id)


def _sanitized(batch: LogLines) -> LogLines:
    """One node's invalid lines must not end the logs of the others."""
    try:
        for _, _, time, _ in batch.lines:
            fixed_time(time)
    except ValueError, OverflowError:
        return LogLines(batch.task_id, error=f"task {batch.task_id}: a line has an invalid time")
    return replace(batch, error=batch.error[:ERROR_LENGTH_MAX])
