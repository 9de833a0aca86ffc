"""The log of a cluster, for the API and the reactors of any manager.

Owns: where a command is decided (here if this manager leads, else by the leader, which receives the commands), and the
outcome of a call when the leadership changes. A client that reads from the manager it wrote to sees its own writes.
Does not know: elections and log entries (engine/raft), connections between managers, what commands mean.

| the call                                          | outcome                                                        |
|---------------------------------------------------|----------------------------------------------------------------|
| was not proposed, or another entry took its place | the next leader decides it again                               |
| was proposed, and its entry is committed          | returns when the entry is applied here                         |
| was proposed, and this manager is disconnected    | waits until its deadline; then the outcome is unknown          |
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol, cast

import msgspec
import trio

from engine.aggregates.decider import Cause, Command, Decider, Event, Recorded
from engine.eventlog.write.application import Application, Committed, LogOptions, LogStorage
from engine.eventlog.write.committer import Committer
from engine.eventlog.write.log_file import LogFile
from engine.eventlog.write.recorder import LogRecorder
from engine.lib.clock import Clock
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.projections.base import Projection
from engine.raft.core.messages import NOBODY, Change, ChangeKind, PeerID
from engine.raft.core.ready import Options
from engine.raft.node import Node, NotLeaderError, OutcomeUnknownError
from engine.raft.notices import LazyNotices
from engine.raft.snapshots import Compaction, Piece, PieceRequest, Snapshots
from engine.raft.storage import ClusterRecorder
from engine.raft.transport import Transport

CALL_S = 20.0
"""How long a call waits for a leader and a majority."""

RETRY_S = 0.1
GRACE_S = 1.0
DRAIN_S = 0.02

ENTRY_BYTES = 1 << 20
"""A group with this many bytes takes no more calls, because it is sent and applied as one entry."""

STOPPED = "This node has stopped being a swarm manager. Run this command on another manager."
NO_LEADER = (
    "The swarm does not have a leader. It's possible that too few managers are online."
    " Make sure more than half of the managers are online."
)


class Calls(Protocol):
    """Sends a call to another manager, whose `ClusterLog.answer` makes the reply."""

    async def call(self, manager: PeerID, request: bytes) -> bytes:
        """Return the other manager's reply.

        Raises:
            NotLeaderError: The request was certainly not delivered.
            DriverError: It is unknown whether it was delivered.
        """
        ...


class Rules(Protocol):
    """Rules between streams, which no decider can check, because each sees only its own stream."""

    def concern(self, command: Command) -> bool:
        """Return whether the command could break a rule."""
        ...

    def check(self, command: Command) -> None:
        """Raise Rejected if the command breaks a rule.

        The projections have the events of all earlier commands that concern the rules.
        """
        ...

    def check_event(self, event: Event) -> None:
        """Raise Rejected if some member could not read the event."""
        ...


class Member(msgspec.Struct, frozen=True, kw_only=True):
    """One manager's place in its cluster.

    Attributes:
        id: The manager's Raft id, which no other manager of this cluster has ever used.
        draw: Returns a random number below its argument, for election timeouts.
        bootstrap: Create a new cluster if the directory has none.
        compaction: Returns the current settings.
        rules: Checked when this manager leads.
    """

    id: PeerID
    transport: Transport
    calls: Calls
    draw: Callable[[int], int]
    bootstrap: bool = False
    options: Options = Options()
    compaction: Callable[[], Compaction] = Compaction
    rules: Rules | None = None


class _Request(msgspec.Struct, frozen=True, array_like=True):
    """Commands with their names, or the request for a piece of a segment."""

    commands: tuple[tuple[str, msgspec.Raw], ...]
    cause: Cause
    piece: PieceRequest | None = None


class _Reply(msgspec.Struct, frozen=True, array_like=True):
    """The reply to a `_Request`.

    Attributes:
        first: The position of the first event; 0 if there are none.
        position: The position of the last event.
        refusal: The leader's error message, which comes with a `reason` or a `kind`.
    """

    first: int = 0
    position: int = 0
    refusal: str = ""
    reason: Reason | None = None
    kind: ErrorKind | None = None
    leads: bool = True
    piece: Piece | None = None


_REQUEST = msgspec.msgpack.Decoder(_Request)
_REPLY = msgspec.msgpack.Decoder(_Reply)


class ClusterLog:
    """One manager's part of the cluster's log. Use inside `async with log.running():`."""

    def __init__(
        self,
        directory: Path,
        me: Member,
        *,
        deciders: Sequence[Decider[Any]],
        clock: Clock,
        projections: Sequence[Projection] = (),
        options: LogOptions = LogOptions(queue_bytes=ENTRY_BYTES),  # noqa: B008 - a frozen value
    ) -> None:
        self.id = me.id
        self._me = me
        self._transport = LazyNotices(me.transport)
        self._calls: dict[trio.CancelScope, None] = {}
        self._stopped = False
        self._rules_lock = trio.Lock()
        self._types = {
            f"{decider.name}.{command.__name__}": command for decider in deciders for command in decider.commands
        }
        self._names = {command: name for name, command in self._types.items()}
        self.application = Application(
            directory,
            deciders=deciders,
            clock=clock,
            projections=projections,
            options=options,
            storage=LogStorage(
                recorder=ClusterRecorder,
                make_committer=self._make_node,
                check_event=me.rules.check_event if me.rules is not None else None,
            ),
        )
        """The application, for reading: `state`, `pump`, `read`. Execute commands with this class's `execute`."""
        self.node: Node  # set when the log is opened
        """The Raft node, for the transport: `receive` and `lost`."""

    def _make_node(self, recorder: LogRecorder, file: LogFile) -> Committer:
        assert isinstance(recorder, ClusterRecorder)
        if self._me.bootstrap and recorder.is_new:
            recorder.bootstrap(self.id)
        self.node = Node(
            self.id,
            recorder,
            file,
            self._transport,
            self.application,
            draw=self._me.draw,
            options=self._me.options,
        )
        self._snapshots = Snapshots(self.node, recorder, file, self._fetch_piece, self._me.compaction)
        return self.node

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[ClusterLog]:
        """Take part in the cluster until the block is left. Raises DriverError if the log cannot be used."""
        async with self.application.running():
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.node.run, name="raft node")
                nursery.start_soon(self._transport.run, name="raft notices")
                nursery.start_soon(self._snapshots.run, name="raft snapshots")
                try:
                    yield self
                finally:
                    self._stopped = True
                    for scope in (*self._calls, nursery.cancel_scope):
                        scope.cancel()

    async def retire(self) -> None:
        """Before an orderly stop: if this manager leads, hand over, and let the calls in progress get their replies."""
        if self.leader == self.id and await self.node.hand_over():
            with trio.move_on_after(GRACE_S):
                busy = True
                while busy:
                    busy = bool(self._calls)
                    await trio.sleep(DRAIN_S)

    @contextlib.contextmanager
    def _deadline(self) -> Iterator[None]:
        """Leave the block after CALL_S, or when this manager stops."""
        with trio.move_on_after(CALL_S) as scope:
            self._calls[scope] = None
            try:
                yield
            finally:
                del self._calls[scope]

    # -- commands ------------------------------------------------------------------------------------------------------

    async def execute(self, *commands: Command, cause: Cause, term: int | None = None) -> Committed:
        """Like `Application.execute`, on the manager that leads.

        Returns when this manager's projections have the events.

        Args:
            *commands: The commands of one transaction.
            cause: Recorded with every event.
            term: Execute only as the leader of this term. Such commands are never sent to another manager.

        Raises:
            Rejected: A rule refuses a command.
            NotLeaderError: `term` has ended.
            OutcomeUnknownError: The commands may or may not take effect.
            DriverError: UNAVAILABLE, if there is no leader for 20 s. Nothing was appended.
        """
        proposed = False
        with self._deadline():
            while not self._stopped:
                changed = self.node.changed
                try:
                    if self.node.may_decide or term is not None:
                        proposed = True
                        return await self._execute_here(commands, cause, term)
                    if self.node.leader not in (NOBODY, self.id):
                        proposed = True
                        return await self._execute_on_leader(self.node.leader, commands, cause)
                except NotLeaderError:
                    if term is not None:
                        raise
                    proposed = False
                with trio.move_on_after(RETRY_S):
                    await changed.wait()
        message = STOPPED if self._stopped else NO_LEADER
        raise OutcomeUnknownError if proposed else DriverError("change the swarm", message, kind=ErrorKind.UNAVAILABLE)

    async def _execute_here(self, commands: Sequence[Command], cause: Cause, term: int | None) -> Committed:
        decided_in = self.node.term
        try:
            committed = await self._decide(commands, cause, term)
        except Rejected:
            await self._confirm(decided_in)
            raise
        if not committed.recorded:
            await self._confirm(decided_in)
        return committed

    async def _decide(self, commands: Sequence[Command], cause: Cause, term: int | None) -> Committed:
        # Calls that concern the rules between streams take turns, so that each is checked after the one before.
        rules = self._me.rules
        if rules is None or not any(map(rules.concern, commands)):
            return await self.application.execute(*commands, cause=cause, term=term)
        async with self._rules_lock:
            await self.application.flush()  # The last caller may have been cancelled before its commit.
            for command in filter(rules.concern, commands):
                rules.check(command)
            return await self.application.execute(*commands, cause=cause, term=term)

    async def _confirm(self, term: int) -> None:
        """Raise NotLeaderError unless this manager still leads in the term. A result without events is a read."""
        await self.node.read_index()
        refusal = self.node.refusal(term)
        if refusal is not None:
            raise refusal

    async def _execute_on_leader(self, leader: PeerID, commands: Sequence[Command], cause: Cause) -> Committed:
        named = tuple(
            (self._names[type(command)], msgspec.Raw(msgspec.msgpack.encode(command))) for command in commands
        )
        reply = await self._forward(leader, _Request(named, cause))
        if not reply.leads:
            raise NotLeaderError("change the swarm", reply.refusal, retriable=True)
        if reply.reason is not None:
            raise Rejected(reply.reason, reply.refusal)
        if reply.kind is not None:
            raise DriverError("change the swarm", reply.refusal, kind=reply.kind)
        recorded = await self._wait_until_applied(reply.first or reply.position, reply.position)
        return Committed(recorded=recorded if reply.first else (), position=reply.position)

    async def _forward(self, leader: PeerID, request: _Request) -> _Reply:
        """Return the leader's reply.

        Raises:
            NotLeaderError: The request was not delivered.
            OutcomeUnknownError: The connection failed, or another manager has led for a second. A connection to a
                machine without power does not fail by itself.
        """
        outcome: _Reply | DriverError = OutcomeUnknownError()

        async def watch() -> None:
            while self.node.leader in (leader, NOBODY):
                await self.node.changed.wait()
            await trio.sleep(GRACE_S)
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, name="watch the leader")
            try:
                outcome = await self._call(leader, request)
            except NotLeaderError as error:
                outcome = error
            except DriverError:
                pass  # It is unknown whether the request arrived.
            nursery.cancel_scope.cancel()
        if isinstance(outcome, DriverError):
            raise outcome
        return outcome

    async def _call(self, manager: PeerID, request: _Request) -> _Reply:
        """Send a request and decode the reply. Raises like `Calls.call`."""
        try:
            return _REPLY.decode(await self._me.calls.call(manager, msgspec.msgpack.encode(request)))
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise DriverError("ask another manager", f"its reply cannot be read: {error}") from error

    async def _fetch_piece(self, manager: PeerID, request: PieceRequest) -> Piece:
        reply = await self._call(manager, _Request((), Cause(actor="reactor:cluster", correlation="snapshot"), request))
        if reply.piece is None:
            raise DriverError("fetch a segment", reply.refusal)
        return reply.piece

    async def _wait_until_applied(self, first: int, last: int) -> tuple[Recorded, ...]:
        """Return these events when they are in this manager's projections."""
        applied: list[Recorded] = []
        if not last:
            return ()
        async with contextlib.aclosing(cast(Any, self.application.pump.subscribe(first - 1))) as events:
            async for recorded in events:
                applied.append(recorded)
                if recorded.position >= last:
                    break
        return tuple(applied)

    async def answer(self, request: bytes) -> bytes:
        """Return the reply to another manager's call. Raises msgspec.MsgspecError if it is not a valid request."""
        decoded = _REQUEST.decode(request)
        if decoded.piece is not None:
            return msgspec.msgpack.encode(await self._piece(decoded.piece))
        unknown = [name for name, _ in decoded.commands if name not in self._types]
        if unknown:
            message = f"the leader runs another version, which does not support {unknown[0]}: upgrade all managers"
            return msgspec.msgpack.encode(_Reply(refusal=message, kind=ErrorKind.NOT_IMPLEMENTED))
        commands = [msgspec.msgpack.decode(raw, type=self._types[name]) for name, raw in decoded.commands]
        reply = _Reply(refusal=OutcomeUnknownError().message, kind=ErrorKind.UNAVAILABLE)
        with self._deadline():
            reply = await self._reply(commands, decoded.cause)
        return msgspec.msgpack.encode(reply)

    async def _reply(self, commands: Sequence[Command], cause: Cause) -> _Reply:
        while self.leader == self.id and not self.node.may_decide:  # just elected
            await self.node.changed.wait()
        try:
            committed = await self._execute_here(commands, cause, None)
        except Rejected as rejection:
            return _Reply(refusal=rejection.message, reason=rejection.reason)
        except NotLeaderError as error:
            return _Reply(leads=False, refusal=error.message)
        except DriverError as error:
            return _Reply(refusal=error.message, kind=error.kind)
        self._transport.flush()
        first = committed.recorded[0].position if committed.recorded else 0
        return _Reply(first=first, position=committed.position)

    async def _piece(self, request: PieceRequest) -> _Reply:
        try:
            return _Reply(piece=await self._snapshots.piece(request))
        except DriverError as error:
            return _Reply(refusal=error.message, kind=error.kind)

    # -- reading -------------------------------------------------------------------------------------------------------

    async def read_index(self) -> None:
        """Return when this manager's state has everything that was committed anywhere at the time of the call.

        Raises:
            DriverError: UNAVAILABLE, if the swarm has no leader for 20 s.
        """
        with trio.move_on_after(CALL_S):
            await self.node.read_index()
            return
        raise DriverError("read the swarm's state", NO_LEADER, kind=ErrorKind.UNAVAILABLE)

    @property
    def leader(self) -> PeerID | None:
        """The leader that this manager knows of, or None."""
        return self.node.leader or None

    # -- membership: on the leader, one manager at a time --------------------------------------------------------------

    async def add_learner(self, peer: PeerID) -> None:
        """Add a member that gets the log but does not vote yet."""
        await self.node.change(Change(ChangeKind.ADD_LEARNER, peer))

    async def promote(self, peer: PeerID) -> None:
        """Make a learner a voter.

        Wait for `node.caught_up(peer)` first, because a voter that is behind can block the cluster.
        """
        await self.node.change(Change(ChangeKind.ADD_VOTER, peer))

    async def remove(self, peer: PeerID) -> None:
        """Remove a member permanently. Its id is never used again.

        A leader that removes itself hands over first, and NotLeaderError is raised. Only if nobody takes over does it
        commit its own removal.
        """
        if peer == self.id:
            await self.node.hand_over()
        await self.node.change(Change(ChangeKind.REMOVE, peer))
