"""Connections between managers: ordered messages, concurrent calls, and lost connections."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
import trio

from engine.aggregates.values.swarm.cluster import Role
from engine.drivers.interfaces.peers import PeerGone
from engine.drivers.linux.peers import TlsNetwork
from engine.raft.core.messages import Append, Entry, Heartbeat, PeerID
from engine.raft.node import NotLeaderError
from engine.raft.peers.connections import PeerConnections
from engine.raft.peers.frames import CALL, RAFT_MESSAGES, CallReply, CallsHello, FirstFrame, RaftHello
from engine.raft.peers.secure import SecureStream, dial
from engine.raft.peers.server import PeerServer
from tests.deadlines import DEADLINE_S
from tests.support.parts.peer_server import HOST, keys_of

KEYS = keys_of(Role.MANAGER)
OTHER = PeerID(2)


class Directory:
    """Knows one other manager."""

    history = ""

    def __init__(self) -> None:
        self.port = 0
        self.losses = 0

    async def dial(self, peer: PeerID) -> SecureStream:
        if peer != OTHER:
            raise PeerGone(f"manager {peer} is not known")
        return await dial(TlsNetwork(), (HOST, self.port), KEYS)

    def hello(self, peer: PeerID) -> RaftHello:
        return RaftHello(sender=PeerID(1), to=peer, history="", address=HOST)

    def name_of(self, peer: PeerID) -> str:
        return f"host{peer}"

    def lost(self, peer: PeerID) -> None:
        self.losses += 1


class Other:
    """The other manager. answer: makes the reply to a call."""

    def __init__(self) -> None:
        self.heard: list[int] = []
        self.hears = trio.Event()
        self.answer: Callable[[bytes], Awaitable[bytes]] = self._echo

    @staticmethod
    async def _echo(request: bytes) -> bytes:
        return request

    async def handle(self, first: FirstFrame, connection: SecureStream) -> None:
        if isinstance(first, RaftHello):
            while True:
                messages = await connection.frames.receive(RAFT_MESSAGES)
                self.heard += [message.term for message in messages]
                self.hears.set()
        assert isinstance(first, CallsHello)
        async with trio.open_nursery() as nursery:

            async def reply(number: int, request: bytes) -> None:
                await connection.frames.send(CallReply(number, await self.answer(request)))

            while True:
                call = await connection.frames.receive(CALL)
                nursery.start_soon(reply, call.number, call.request)


@contextlib.asynccontextmanager
async def connected() -> AsyncIterator[tuple[PeerConnections, Directory, Other, trio.Nursery]]:
    directory, other = Directory(), Other()
    connections = PeerConnections(directory)
    async with trio.open_nursery() as nursery:
        await nursery.start(connections.run)
        async with trio.open_nursery() as life:
            await begin(directory, other, life)
            yield connections, directory, other, life
            life.cancel_scope.cancel()
        nursery.cancel_scope.cancel()


async def begin(directory: Directory, other: Other, life: trio.Nursery) -> None:
    """Start the other manager."""
    listener = await TlsNetwork().listen(HOST, directory.port)
    directory.port = listener.port

    async def live() -> None:
        async with contextlib.aclosing(listener):
            await PeerServer(lambda: KEYS, other).run(listener)

    life.start_soon(live)


def heartbeat(term: int) -> Heartbeat:
    return Heartbeat(term=term, sender=PeerID(1), to=OTHER, commit=0)


async def test_messages_arrive_in_order_and_the_first_one_waits_for_its_connection() -> None:
    """The first message between two followers is a vote request. Without it, an election takes another second."""
    async with connected() as (connections, directory, other, _):
        connections.send([heartbeat(1)])
        with trio.fail_after(DEADLINE_S):
            while not connections.is_connected(OTHER):
                await trio.sleep(0.01)
        assert directory.losses == 1
        connections.send([heartbeat(2), heartbeat(3)])
        connections.send([heartbeat(4)])
        with trio.fail_after(DEADLINE_S):
            while len(other.heard) < 4:
                other.hears = trio.Event()
                await other.hears.wait()
        assert other.heard == [1, 2, 3, 4]


async def test_calls_do_not_wait_for_each_other() -> None:
    async with connected() as (connections, _, other, _life):
        released = trio.Event()

        async def answer(request: bytes) -> bytes:
            if request == b"slow":
                await released.wait()
            return request

        other.answer = answer
        async with trio.open_nursery() as nursery:
            nursery.start_soon(connections.call, OTHER, b"slow")
            assert await connections.call(OTHER, b"quick") == b"quick"
            released.set()


async def test_a_call_that_is_cancelled_leaves_the_next_one_alone() -> None:
    async with connected() as (connections, _, other, _life):
        never = trio.Event()

        async def answer(request: bytes) -> bytes:
            if request.startswith(b"slow"):
                await never.wait()
            return request

        other.answer = answer
        for size in (10, 30_000_000):  # the second one is cancelled in the middle of its frame
            with trio.move_on_after(0.05):
                await connections.call(OTHER, b"slow" + bytes(size))
            with trio.fail_after(DEADLINE_S):
                assert await reached(connections, b"quick") == b"quick"


async def reached(connections: PeerConnections, request: bytes) -> bytes:
    """The end of a connection may be noticed only by the next call."""
    try:
        return await connections.call(OTHER, request)
    except PeerGone:
        return await connections.call(OTHER, request)


async def test_an_undelivered_call_is_distinguished_from_an_unknown_outcome() -> None:
    """Only commands that were certainly not delivered may be repeated."""
    async with connected() as (connections, _, other, life):
        with pytest.raises(NotLeaderError, match="not known"):
            await connections.call(PeerID(3), b"request")

        async def answer(request: bytes) -> bytes:
            life.cancel_scope.cancel()  # the other manager dies
            return request

        other.answer = answer
        with pytest.raises(PeerGone):
            await connections.call(OTHER, b"request")
        with pytest.raises(NotLeaderError, match="cannot be reached"):
            await connections.call(OTHER, b"request")


@pytest.mark.slow
async def test_queued_entries_arrive_although_they_exceed_one_frame() -> None:
    entries = (Entry(term=1, index=1, data=bytes(1 << 20)),)
    append = Append(term=1, sender=PeerID(1), to=OTHER, previous_index=0, previous_term=0, commit=0, entries=entries)
    async with connected() as (connections, directory, other, _):
        connections.send([append] * 64)
        with trio.fail_after(DEADLINE_S):
            while len(other.heard) < 64 and directory.losses <= 1:
                await trio.sleep(0.01)
        assert len(other.heard) == 64
