"""Connections from this manager to the others: Raft's messages, and commands for the leader.

Owns one outgoing connection for each manager for which there are messages. It is opened when it is needed, and again
after it was lost. Messages wait for one attempt to connect, because the first one to a manager may be a vote request.
If the attempt fails, they are dropped: Raft repeats those that are still valid. Does not know: the managers
(`Directory`), and handling received messages (server.py).
"""

import logging
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Protocol

import trio

from engine.drivers.interfaces.peers import PeerGone
from engine.lib.errors import DriverError, ungrouped
from engine.raft.core.messages import AnyMessage, Append, PeerID
from engine.raft.node import NotLeaderError
from engine.raft.peers.frames import (
    CALL_REPLY,
    REFUSAL,
    Call,
    CallReply,
    CallsHello,
    ExcludedError,
    Exclusion,
    Frames,
    RaftHello,
)
from engine.raft.peers.secure import SecureStream

QUEUE_MAX = 10_000
"""The maximal number of messages that wait for one connection; with more, it is treated as lost.

Only those in Raft's window have entries, which bounds the bytes.
"""
BATCH_BYTES = 1 << 20
RECONNECT_S = 0.2
IDLE_S = 30.0

logger = logging.getLogger("ishmael.swarm")


class Directory(Protocol):
    """The addresses of the other managers, and this one's identity."""

    history: str

    async def dial(self, peer: PeerID) -> SecureStream:
        """Connect to a manager. Raises PeerGone, also for an unknown or removed one."""
        ...

    def hello(self, peer: PeerID) -> RaftHello: ...

    def name_of(self, peer: PeerID) -> str:
        """Return how users know a manager."""
        ...

    def lost(self, peer: PeerID) -> None:
        """Report that messages to this manager may be lost."""
        ...


class _Outbox:
    """Messages for one manager."""

    def __init__(self) -> None:
        self.queue: list[AnyMessage] = []
        self.connected = False
        self.waiting = trio.Event()
        self.used_at = trio.current_time()


class PeerConnections:
    """Implements `Transport` and `Calls`. Run `run` as long as the manager takes part."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._outboxes: dict[PeerID, _Outbox] = {}
        self._calls: dict[PeerID, _CallConnection] = {}
        self._connecting: defaultdict[PeerID, trio.Lock] = defaultdict(trio.Lock)
        self._nursery: trio.Nursery | None = None
        self.forked: set[PeerID] = set()
        """The managers that have refused this one because their history is another."""

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def is_connected(self, peer: PeerID) -> bool:
        outbox = self._outboxes.get(peer)
        return outbox is not None and outbox.connected

    # -- Transport -----------------------------------------------------------------------------------------------------

    def send(self, messages: Sequence[AnyMessage]) -> None:
        """See engine/raft/transport.py."""
        for message in messages:
            outbox = self._outboxes.get(message.to)
            if outbox is None:
                if self._nursery is None or self._nursery.cancel_scope.cancel_called:
                    return
                outbox = self._outboxes[message.to] = _Outbox()
                self._nursery.start_soon(
                    self._stay_connected, message.to, outbox, name=f"connection to manager {message.to}"
                )
            outbox.used_at = trio.current_time()
            if len(outbox.queue) <= QUEUE_MAX:
                outbox.queue.append(message)
                outbox.waiting.set()

    async def _stay_connected(self, peer: PeerID, outbox: _Outbox) -> None:
        """Connect as long as there are messages for the manager."""
        last_warning = ""
        try:
            while trio.current_time() - outbox.used_at < IDLE_S:
                retry_at = trio.current_time() + RECONNECT_S
                try:
                    await self._connect_and_send(peer, outbox)
                except DriverError as error:
                    if isinstance(error, ExcludedError) and error.exclusion is Exclusion.OLD_HISTORY:
                        self.forked.add(peer)
                    if error.message != last_warning:
                        logger.warning("manager %s: %s", self._directory.name_of(peer), error.message)
                    last_warning = error.message
                outbox.queue.clear()
                await trio.sleep_until(retry_at)
        finally:
            del self._outboxes[peer]

    async def _connect_and_send(self, peer: PeerID, outbox: _Outbox) -> None:
        """Connect and send messages. Raises PeerGone when the connection ends."""
        connection = await self._directory.dial(peer)
        try:
            await connection.frames.send(self._directory.hello(peer))
            outbox.connected = True
            self._lost(peer)  # earlier messages may have been dropped
            with ungrouped():
                await self._send_queued(outbox, connection.frames)
        finally:
            outbox.connected = False
            self._lost(peer)
            await connection.frames.aclose()

    def _lost(self, peer: PeerID) -> None:
        """Report lost messages, and close the connection for calls if it is idle.

        It may be dead too, without a sign, as after a power failure of the other host. A call on it would end with an
        unknown outcome.
        """
        self._directory.lost(peer)
        if peer in self._calls:
            self._calls[peer].end_if_idle()

    async def _send_queued(self, outbox: _Outbox, frames: Frames) -> None:
        """Send queued messages until the connection ends. Raises PeerGone in a group."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._wait_for_close, frames)
            while True:
                await outbox.waiting.wait()
                messages, outbox.queue = outbox.queue, []
                outbox.waiting = trio.Event()
                if len(messages) > QUEUE_MAX:
                    raise PeerGone("it accepts no more messages")
                for batch in _batches(messages):
                    await frames.send(batch)

    @staticmethod
    async def _wait_for_close(frames: Frames) -> None:
        """Wait for the end of the connection. The other side sends at most the reason."""
        refusal = await frames.receive(REFUSAL)
        raise refusal.as_error()

    # -- Calls ---------------------------------------------------------------------------------------------------------

    async def call(self, manager: PeerID, request: bytes) -> bytes:
        """See `engine.raft.cluster_log.Calls`."""
        async with self._connecting[manager]:
            calls = self._calls.get(manager)
            if calls is None or calls.ended:
                calls = await self._connect(manager)
        return await calls.call(request)

    async def _connect(self, manager: PeerID) -> _CallConnection:
        """Open a connection for calls. A failure is a NotLeaderError, because no request was delivered."""
        nursery = self._nursery
        assert nursery is not None, "the connections are not running"
        try:
            connection = await self._directory.dial(manager)
            calls = _CallConnection(connection.frames)
            await calls.send(CallsHello(self._directory.history))
        except PeerGone as error:
            raise NotLeaderError("ask the leader", error.message, retriable=True) from error
        self._calls[manager] = calls
        nursery.start_soon(self._receive_replies, manager, calls, name=f"calls to manager {manager}")
        return calls

    async def _receive_replies(self, manager: PeerID, calls: _CallConnection) -> None:
        try:
            with calls.scope:
                await calls.listen()
        finally:
            if self._calls.get(manager) is calls:
                del self._calls[manager]


def _batches(messages: Sequence[AnyMessage]) -> Iterator[Sequence[AnyMessage]]:
    """Split messages into the contents of frames. Each ends when its entries reach BATCH_BYTES."""
    start = size = 0
    for end, message in enumerate(messages, 1):
        if isinstance(message, Append):
            size += sum(len(entry.data) for entry in message.entries)
        if size >= BATCH_BYTES or end == len(messages):
            yield messages[start:end]
            start = end
            size = 0


class _CallConnection:
    """A connection for concurrent calls."""

    def __init__(self, frames: Frames) -> None:
        self._frames = frames
        self._sending = trio.Lock()
        self._numbers = count()
        self.ended = False
        self.scope = trio.CancelScope()
        self._replies: dict[int, trio.MemorySendChannel[bytes]] = {}

    def end_if_idle(self) -> None:
        if not self._replies:
            self.ended = True
            self.scope.cancel()

    async def call(self, request: bytes) -> bytes:
        """Send a request and return its reply. After PeerGone, the request may have been delivered."""
        number = next(self._numbers)
        send_channel, receive_channel = trio.open_memory_channel[bytes](1)
        self._replies[number] = send_channel
        try:
            async with self._sending:
                await self.send(Call(number, request))
            return await receive_channel.receive()
        except trio.EndOfChannel as end:
            raise PeerGone("the connection was closed") from end
        finally:
            self._replies.pop(number, None)

    async def send(self, call: Call | CallsHello) -> None:
        """Send a frame.

        If that is cancelled, the connection is closed, because nothing can follow an incomplete frame.
        """
        sent = False
        try:
            await self._frames.send(call)
            sent = True
        finally:
            if not sent:
                await self._frames.aclose()

    async def listen(self) -> None:
        """Receive replies until the connection ends. Then all pending calls fail."""
        try:
            while isinstance(reply := await self._frames.receive(CALL_REPLY), CallReply):
                if reply.number in self._replies:
                    self._replies.pop(reply.number).send_nowait(reply.reply)
            logger.warning("the leader refuses commands from this manager: %s", reply.message)
        except PeerGone as error:
            logger.debug("calls to a manager: %s", error.message)
        finally:
            self.ended = True
            for send_channel in self._replies.values():
                send_channel.close()
            await self._frames.aclose()
