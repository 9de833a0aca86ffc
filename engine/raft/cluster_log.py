"""The log of a cluster, for the API and the reactors of any manager.

Owns: where a command is decided (here if this manager leads, else by the leader, which receives the commands), and the
outcome of a call when the leadership changes. A client that reads from the manager it wrote to sees its own writes.
Does not know: elections and log entries (engine/raft), connections between managers, what commands mean.

| the call                                          | outcome                                                        |
|---------------------------------------------------|----------------------------------------------------------------|
| was not proposed, or another entry took its place | the next leader decides it again                               |
| was proposed, and its entry is committed          | returns when the entry is applied here                         |
| was sent to a leader whose reply did not arrive   | is found in the log by its id, or sent again                   |
| was proposed, and this manager is disconnected    | waits until its deadline; then the outcome is unknown          |
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.decider import Cause, Command, Decider, Event, Recorded
from engine.eventlog.write.application import Application, Committed, LogOptions, LogStorage
from engine.eventlog.write.committer import Committer
from engine.eventlog.write.log_file import LogFile
from engine.eventlog.write.recorder import LogRecorder
from engine.lib.clock import Clock
from engine.lib.concurrency.bulkhead import Bulkhead
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.projections.base import Projection
from engine.raft.core.messages import NOBODY, Change, ChangeKind, PeerID
from engine.raft.core.ready import Options
from engine.raft.node import Node, NotLeaderError, OutcomeUnknownError
from engine.raft.notices import LazyNotices
from engine.raft.replies import Replies
from engine.raft.snapshots import Compaction, Piece, PieceRequest, Snapshots
from engine.raft.storage import ClusterRecorder
from engine.raft.transport import Transport

CALL_S = 20.0
"""The least time that a call waits for a leader and a majority."""
ELECTION_S = 4.0
"""Enough for an election and a second attempt, once the former leader is given up."""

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
        silence_s: Returns how long a leader may be silent before it is replaced.
        may_repeat: Returns whether all managers recognise a change that is sent twice.
    """

    id: PeerID
    transport: Transport
    calls: Calls
    draw: Callable[[int], int]
    bootstrap: bool = False
    options: Options = Options()
    compaction: Callable[[], Compaction] = Compaction
    rules: Rules | None = None
    silence_s: Callable[[], float] = lambda: 0.0
    may_repeat: Callable[[], bool] = lambda: True


class _Request(msgspec.Struct, frozen=True, array_like=True):
    """Commands with their names, or the request for a piece of a segment.

    Attributes:
        cause: It has the change's id.
        term: The only term in which the commands may be decided; None from a manager that never repeats a change.
    """

    commands: tuple[tuple[str, msgspec.Raw], ...]
    cause: Cause
    piece: PieceRequest | None = None
    term: int | None = None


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
    is_unknown: bool = False


_UNKNOWN = _Reply(refusal=OutcomeUnknownError().message, kind=ErrorKind.UNAVAILABLE, is_unknown=True)
_REQUEST = msgspec.msgpack.Decoder(_Request)
_REPLY = msgspec.msgpack.Decoder(_Reply)
_bugs = Bulkhead("a change of another manager")


def _with_id(cause: Cause, number: int) -> Cause:
    """Return the cause with the id of a change, by which its events can be found in the log."""
    return replace(cause, causation=f"{cause.causation} (change {number:012x})".lstrip())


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
        self._replies: Replies[_Reply]  # set by `running`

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
        self.node.silence_s = self._me.silence_s
        self._snapshots = Snapshots(self.node, recorder, file, self._fetch_piece, self._me.compaction)
        return self.node

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[ClusterLog]:
        """Take part in the cluster until the block is left. Raises DriverError if the log cannot be used."""
        async with self.application.running():
            async with trio.open_nursery() as nursery:
                self._replies = Replies(nursery, is_final=lambda reply: reply.leads)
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

    @property
    def failover_s(self) -> float:
        """The time in which a majority replaces a leader that has fallen silent."""
        return self._me.silence_s() + ELECTION_S

    @property
    def _call_s(self) -> float:
        return max(CALL_S, self.failover_s + ELECTION_S)

    @contextlib.contextmanager
    def _deadline(self) -> Iterator[None]:
        """Leave the block when a call has waited long enough, or when this manager stops."""
        with trio.move_on_after(self._call_s) as scope:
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
            OutcomeUnknownError: This manager has lost the majority, and the commands may or may not take effect.
            DriverError: UNAVAILABLE, if there is no leader for 20 s. Nothing was appended.
        """
        node = self.node
        after = self.application.position
        identified = _with_id(cause, self._me.draw(1 << 48))
        proposed = False
        unanswered_term = 0  # the term whose leader may have the change
        with self._deadline():
            while not self._stopped:
                changed = node.changed
                if 0 < unanswered_term < node.term:
                    if committed := await self._find(identified, after):
                        return committed
                    unanswered_term = 0
                asked_in = node.term
                try:
                    if node.may_decide or term is not None:
                        proposed = True
                        return await self._execute_here(commands, cause, term)
                    if node.leader not in (NOBODY, self.id):
                        proposed = True
                        if committed := await self._execute_on_leader(commands, identified):
                            return committed
                        if not self._me.may_repeat():
                            break
                        unanswered_term = asked_in
                except NotLeaderError:
                    if term is not None:
                        raise
                proposed = False
                with trio.move_on_after(RETRY_S):
                    await changed.wait()
        if proposed or unanswered_term:
            raise OutcomeUnknownError
        raise DriverError("change the swarm", STOPPED if self._stopped else NO_LEADER, kind=ErrorKind.UNAVAILABLE)

    async def _find(self, identified: Cause, after: int) -> Committed | None:
        """Return the events of a change that was sent in an earlier term; None if it will never be applied.

        A leader confirms a read only when it has committed an entry of its own term, which settles all earlier ones.
        """
        await self.node.read_index()
        events = await self._wait_until_applied(after + 1, self.application.position)
        recorded = tuple(event for event in events if event.cause == identified)
        return Committed(recorded=recorded, position=recorded[-1].position) if recorded else None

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

    async def _execute_on_leader(self, commands: Sequence[Command], cause: Cause) -> Committed | None:
        """Send commands to the leader. Return None if their outcome is unknown."""
        named = tuple(
            (self._names[type(command)], msgspec.Raw(msgspec.msgpack.encode(command))) for command in commands
        )
        reply = await self._forward(self.node.leader, _Request(named, cause, term=self.node.term))
        if reply.is_unknown:
            return None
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

        The outcome is unknown if the connection fails, or a later term has had a leader for a second. A connection to a
        machine without power does not fail by itself.

        Raises:
            NotLeaderError: The request was not delivered.
        """
        outcome: _Reply | DriverError = _UNKNOWN

        async def watch() -> None:
            while self.node.term == request.term or self.node.leader == NOBODY:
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
        if last < max(first, 1):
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
        decide = partial(self._reply_in_time, commands, decoded.cause, decoded.term)
        if decoded.term is None or self._stopped:
            return msgspec.msgpack.encode(await decide())
        return msgspec.msgpack.encode(await self._replies.get((decoded.cause, decoded.term), decide))

    async def _reply_in_time(self, commands: Sequence[Command], cause: Cause, term: int | None) -> _Reply:
        # A bug must not end the nursery of the whole log.
        with self._deadline(), _bugs.contain():
            return await self._reply(commands, cause, term)
        return _UNKNOWN

    async def _reply(self, commands: Sequence[Command], cause: Cause, term: int | None) -> _Reply:
        while self.leader == self.id and not self.node.may_decide:  # just elected
            await self.node.changed.wait()
        try:
            committed = await self._execute_here(commands, cause, term)
        except Rejected as rejection:
            return _Reply(refusal=rejection.message, reason=rejection.reason)
        except NotLeaderError as error:
            return _Reply(leads=False, refusal=error.message)
        except OutcomeUnknownError:
            return _UNKNOWN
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
        with trio.move_on_after(self._call_s):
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
