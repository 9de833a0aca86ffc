"""Sends one node the changes of its assignments, and other messages of the dispatcher."""

import trio

from engine.aggregates.values.swarm.cluster import NodeID
from engine.planning.swarm.assignment.items import AnyItem, Assigned, provided_key
from engine.raft.peers.frames import Frames
from engine.raft.peers.task_frames import ItemChanges, ToNode
from engine.swarm.manager.secret_plugins import SecretPlugins

ITEMS_AT_ONCE = 16
"""An item has up to 1 MB."""
OUTBOX_MAX = 256


class NodeLink:
    """One node's connection. A manager has thousands, so a sending task exists only while there is something to send.

    Args:
        turns: Shared by all links, so that only one begins to send changes in each turn of the event loop. A change
            of a large network goes to all its nodes, and encoding it for all at once would hold up Raft's messages.

    Attributes:
        items: The node's newest assignments.
    """

    def __init__(
        self, frames: Frames, node_id: NodeID, nursery: trio.Nursery, secrets: SecretPlugins, turns: trio.Lock
    ) -> None:
        self.items: dict[str, AnyItem] = {}
        self.frames = frames
        self.node_id = node_id
        self._nursery = nursery
        self._secrets = secrets
        self._turns = turns
        self._sent: dict[str, AnyItem] | None = None
        self._outbox: list[ToNode] = []
        self._is_sending = False

    def end(self) -> None:
        self._nursery.cancel_scope.cancel()

    def assign(self, items: dict[str, AnyItem]) -> None:
        for secret_id, task_id in Assigned(items).awaited():
            if provided_key(secret_id, task_id) not in self.items and not self._nursery.cancel_scope.cancel_called:
                self._nursery.start_soon(self._fetch_secret, secret_id, task_id, name="secret")
        self.items = items
        self._begin_sending()

    async def _fetch_secret(self, secret_id: str, task_id: str) -> None:
        item = await self._secrets.fetch(secret_id, task_id)
        if (key := provided_key(secret_id, task_id)) in self.items:
            self.assign({**self.items, key: item})

    def post(self, message: ToNode) -> None:
        """Messages that a node does not take in time are dropped."""
        self._outbox.append(message)
        del self._outbox[:-OUTBOX_MAX]
        self._begin_sending()

    def _begin_sending(self) -> None:
        if not (self._is_sending or self._nursery.cancel_scope.cancel_called):
            self._is_sending = True
            self._nursery.start_soon(self._send, name="assignments")

    async def _send(self) -> None:
        while self._outbox or self._sent is not self.items:
            if self._sent is not self.items:
                await self._send_changes()
            if self._outbox:
                await self.frames.send(self._outbox.pop(0))
        self._is_sending = False

    async def _send_changes(self) -> None:
        async with self._turns:
            previous, self._sent = self._sent or {}, self.items
        changes: list[tuple[str, AnyItem | None]] = [(key, None) for key in previous if key not in self.items]
        changes += [(key, item) for key, item in self.items.items() if previous.get(key) != item]
        for start in range(0, max(len(changes), 1), ITEMS_AT_ONCE):
            end = start + ITEMS_AT_ONCE
            await self.frames.send(ItemChanges(dict(changes[start:end]), is_last=end >= len(changes)))
