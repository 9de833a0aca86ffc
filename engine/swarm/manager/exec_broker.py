"""`docker exec` on the manager that was asked: gets a connection from a task's node for each request."""

import contextlib
from collections.abc import AsyncIterator

import trio

from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.swarm.cluster import FORWARDS_EXECS_SINCE, ID_BYTES, NodeID, new_id
from engine.lib.entropy import Entropy
from engine.lib.errors import Reason, Rejected
from engine.raft.peers.frames import ExecRequest, Frames
from engine.raft.peers.server import CONNECTIONS_MAX
from engine.raft.peers.tunnel import Tunnel, open_tunnel
from engine.swarm.manager.dispatcher import Dispatcher
from engine.swarm.manager.node_requests import ANSWER_S, RETRY_S, ask_nodes
from engine.swarm.manager.replica import Replica

TUNNELS_MAX = CONNECTIONS_MAX // 2
"""For one node. Its other connections remain for its session, its assignments, and Raft."""


class _Call:
    """One request that waits for a node's connection, or uses it."""

    def __init__(self, node_id: NodeID) -> None:
        self.node_id = node_id
        self.frames: Frames
        self.connected = trio.Event()
        self.ended = trio.Event()


class ExecBroker:
    """Pairs the requests of clients with the connections that nodes open for them."""

    def __init__(self, replica: Replica, dispatcher: Dispatcher, entropy: Entropy) -> None:
        self._replica = replica
        self._dispatcher = dispatcher
        self._entropy = entropy
        self._calls: dict[str, _Call] = {}

    @contextlib.asynccontextmanager
    async def connect(self, task: TaskState, actor: str) -> AsyncIterator[Tunnel]:
        """Yield a connection to the part of the API that a task's node serves for this task.

        Args:
            task: It need not run any more.
            actor: The client, for the node's log.

        Raises:
            Rejected: The swarm's version is too low, or the node is down, busy, or does not connect in time.
        """
        views = self._replica.views
        membership = self._replica.membership
        views.require_protocol(FORWARDS_EXECS_SINCE, "Reaching a task through a manager")
        node = views.nodes.get(task.node_id)
        subject = f"node {node.name or node.id if node else task.node_id} of task {task.id}"
        if node is None or node.status is NodeStatus.DOWN:
            raise Rejected(Reason.UNAVAILABLE, f"{subject} is not available: it is down")
        if sum(call.node_id == node.id for call in self._calls.values()) >= TUNNELS_MAX:
            raise Rejected(Reason.UNAVAILABLE, f"{subject} already serves {TUNNELS_MAX} execs for this manager")
        key = new_id(self._entropy.token(ID_BYTES))
        address = membership.addresses.advertise
        request = ExecRequest(
            key, address, task.id, f"manager:{membership.node_id} {actor}", (node.id,), membership.history
        )
        call = self._calls[key] = _Call(node.id)
        try:
            await self._ask_until_connected(request, call)
            if not call.connected.is_set():
                raise Rejected(Reason.UNAVAILABLE, f"{subject} is not available: it does not respond")
            async with open_tunnel(call.frames) as tunnel:
                yield tunnel
        finally:
            del self._calls[key]
            call.ended.set()

    async def _ask_until_connected(self, request: ExecRequest, call: _Call) -> None:
        with trio.move_on_after(ANSWER_S):
            async with trio.open_nursery() as nursery:
                while not call.connected.is_set():
                    ask_nodes(self._replica, self._dispatcher, request, nursery)
                    with trio.move_on_after(RETRY_S):
                        await call.connected.wait()
                nursery.cancel_scope.cancel()

    async def serve(self, frames: Frames, node_id: NodeID, key: str) -> None:
        """Lend a connection to the request that waits for this node, and return when that has ended."""
        call = self._calls.get(key)
        if call is not None and call.node_id == node_id and not call.connected.is_set():
            call.frames = frames
            call.connected.set()
            await call.ended.wait()
