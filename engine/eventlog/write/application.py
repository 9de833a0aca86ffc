"""Executes commands: decides on the newest state, commits the events in groups, then updates all derived state.

Owns: deciding, the order of updates after a commit, reading the log, and snapshots of derived state.
Does not know: what a command means, how events become durable (committer.py), the kernel, HTTP.

`execute` decides at once, without awaiting and without reading a file, on *pending* states: the committed ones
(derived/folds.py), overlaid with those of calls that wait for their commit (writer.py). A decision needs no version.
Events get theirs just before the commit, where the last version of a stream can be looked up in a thread. `follow`
takes events that another node decided. Everything after the commit is synchronous and in order: folds, projections,
pump, callers.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import trio

from engine.aggregates.decider import Cause, Command, Decider, Event, Recorded
from engine.aggregates.system import segment
from engine.eventlog.archive import records
from engine.eventlog.archive.store import Archive, SegmentEntry
from engine.eventlog.codec import EventCodec
from engine.eventlog.derived.folds import Folds, key_of, kind_of
from engine.eventlog.derived.snapshots import DerivedState
from engine.eventlog.derived.view_store import Head, SavedState
from engine.eventlog.disk_space import is_full, require_room
from engine.eventlog.mapper import EventMapper, Stored, to_notifications
from engine.eventlog.pump import Pump
from engine.eventlog.sqlite import create_private, translated
from engine.eventlog.upcasters import UPCASTERS, Upcasters
from engine.eventlog.write.committer import Committer, LocalCommitter
from engine.eventlog.write.housekeeper import Housekeeper
from engine.eventlog.write.log_file import LogFile
from engine.eventlog.write.recorder import LogRecorder
from engine.eventlog.write.store import LogStore, damage_reported
from engine.eventlog.write.writer import Call, Commits, Decided, Group, GroupWriter
from engine.lib.clock import Clock
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.errors import DriverError, Rejected
from engine.lib.wal_index import prepare_wal_index
from engine.projections.base import Projection
from engine.projections.dispatcher import ProjectionDispatcher

_LOGGER = logging.getLogger("ishmael.log")
_ARCHIVER_CAUSE = Cause(actor="reactor:archive", correlation="archive")
MakeCommitter = Callable[[LogRecorder, LogFile], Committer]


class LogOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Sizes and limits of the log.

    Attributes:
        folds: The number of ended streams whose last state is remembered, and of cached versions.
        snapshot_events: Snapshots are due after this many events.
        snapshot_bytes: Snapshots are also due after events with this many bytes.
        queue_calls: This many calls may wait for the disk; further calls wait before they decide.
        queue_bytes: A group with this many bytes takes no more calls; 0 for no limit.
    """

    folds: int = 2048
    snapshot_events: int = 4096
    snapshot_bytes: int = 32 << 20
    queue_calls: int = 1024
    queue_bytes: int = 8 << 20


class LogStorage(msgspec.Struct, frozen=True, kw_only=True):
    """How a log is stored, and how its events become durable: on the node's own disk, or in a cluster by agreement.

    Attributes:
        check_event: Called with each event that is decided. Raises Rejected if the log cannot take it.
    """

    recorder: type[LogRecorder] = LogRecorder
    make_committer: MakeCommitter = LocalCommitter
    check_event: Callable[[Event], None] | None = None


class Committed(msgspec.Struct, frozen=True, kw_only=True):
    """The events that a call appended, which are on disk now.

    Attributes:
        position: The position of the last event; the end of the log if there are none.
    """

    recorded: tuple[Recorded, ...]
    position: int


class Application:
    """The log with its folds, projections and pump. Use inside `async with application.running():`."""

    def __init__(
        self,
        directory: Path,
        *,
        deciders: Sequence[Decider[Any]],
        clock: Clock,
        projections: Sequence[Projection] = (),
        upcasters: Upcasters = UPCASTERS,
        options: LogOptions = LogOptions(),  # noqa: B008 - a frozen value
        storage: LogStorage = LogStorage(),  # noqa: B008 - a frozen value
    ) -> None:
        self._path = directory / "events.db"
        # The log also records changes of its own archive.
        self._deciders = {decider.name: decider for decider in (segment.DECIDER, *deciders)}
        self._by_command = {command: decider for decider in self._deciders.values() for command in decider.commands}
        self._clock = clock
        self._options = options
        codec = EventCodec((event for decider in self._deciders.values() for event in decider.events), upcasters)
        self._mapper = EventMapper(codec)
        self._derived = DerivedState(directory / "views.db", deciders=self._deciders, projections=projections)
        self._dispatcher = ProjectionDispatcher(self._derived.projections)
        self._cleanup = contextlib.ExitStack()
        self._storage = storage
        self._store: LogStore  # set by _open, like the next five
        self._recorder: LogRecorder
        self._file: LogFile
        self._committer: Committer
        self._writer: GroupWriter
        self._housekeeper: Housekeeper
        self._opened = False
        self._limiter = trio.CapacityLimiter(2)
        self._version_limiter = trio.CapacityLimiter(1)  # Commits never wait for a snapshot or a long read.
        self._folds = Folds(self._deciders, self._derived.live, capacity=options.folds)
        self.pump = Pump(read=self.read, folds=self._folds, load=self._load, limiter=self._limiter)
        """Follows committed events: `subscribe(after)`, `until(decider, key, predicate)`."""
        self._pending: dict[str, Call] = {}  # the last waiting call that appends to each stream
        self._closing = False

    # -- opening and closing -------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Application]:
        """Open the log, bring the projections to its end, and write until the block is left.

        At the end, waiting calls are committed and snapshots are saved.

        Raises:
            DriverError: The log cannot be used; LogDamaged if that is due to its contents.
        """
        failure: Exception | None = None
        try:
            await trio.to_thread.run_sync(self._open, limiter=self._limiter)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._writer.run, name="log writer")
                run_forever(nursery, "log housekeeper", self._housekeeper.run)
                try:
                    yield self
                except Exception as error:
                    failure = error  # Raised again below, outside the nursery's exception group.
                finally:
                    self._closing = True
                    self._file.close()
                    self._writer.close()
                    self._housekeeper.close()
            if failure is not None:
                raise failure
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._close, limiter=self._limiter)

    def _open(self) -> None:
        require_room(self._path)
        create_private(self._path)
        prepare_wal_index(self._path)
        with translated("open the log"), damage_reported():
            self._store = LogStore(self._path, self._mapper, self._storage.recorder)
            self._cleanup.callback(self._store.close)
            self._recorder = self._store.log_recorder
            self._cleanup.callback(self._recorder.close)
            self._recorder.open()
            head = self._recorder.max_notification_id() or 0
            self._derived.open(
                self._recorder.archive,
                head=head,
                mapper=self._mapper,
                batches=self._store.batches,
                chain_hash_at=self._recorder.chain_hash_at,
            )
        self.pump.position = head
        options = self._options
        self._file = LogFile(self._recorder)
        self._committer = self._storage.make_committer(self._recorder, self._file)
        self._writer = GroupWriter(
            self._committer,
            number=self._number,
            publish=self._publish_group,
            undo=self._forget_pending,
            calls_max=options.queue_calls,
            bytes_max=options.queue_bytes,
        )
        self._housekeeper = Housekeeper(
            self._file,
            self._derived,
            events_max=options.snapshot_events,
            bytes_max=options.snapshot_bytes,
            save_snapshots=self.save_snapshots,
            limiter=self._limiter,
        )
        self._opened = True

    def _close(self) -> None:
        """Also called after an `_open` that failed."""
        try:
            # A projection that failed during a commit must not be saved.
            settled = self._opened and self._recorder.position == self.position
            if settled and self.position != self._derived.position:
                self._save(self.position, self._derived.take(self.position))
        finally:
            self._derived.close()
            self._cleanup.close()

    # -- commands ------------------------------------------------------------------------------------------------------

    async def execute(
        self,
        *commands: Command,
        cause: Cause,
        term: int | None = None,
        segments: Sequence[SegmentEntry] = (),
        check: Callable[[], None] | None = None,
    ) -> Committed:
        """Decide all commands in order, and append their events as one transaction, or none of them.

        Returns when the events are on disk and in all projections. Cancelling a waiting caller does not undo the
        decision.

        Args:
            *commands: The commands. Each is decided on the state that the earlier ones leave.
            cause: Recorded with every event.
            term: In a cluster's log, decide only while this node leads in that term.
            segments: Entries of the archive's manifest, for the same transaction.
            check: A rule about other streams. It is called in the same step as the deciders, and refuses by raising.

        Raises:
            Rejected: A rule refuses a command. The events on which that depends are on disk, so the client sees the
                reason.
            DriverError: DISK_FULL or SYSTEM, if the log cannot be written. Nothing was appended.
        """
        if self._writer.full:
            await self._writer.wait_for_room()
        while True:
            if (refusal := self._committer.refusal(term)) is not None:
                raise refusal
            if check is not None:
                check()
            try:
                call = self._decide(commands, cause)
                break
            except Rejected:
                if await self._refusal_stands(commands):
                    raise
        call.segments = segments
        if call.decided:
            self._pending.update(dict.fromkeys(call.written, call))
            group: Group | None = self._writer.add(call)
        else:
            group = self._writer.latest_on(call.states)
        if group is None:
            await trio.lowlevel.checkpoint()
        else:
            await group.done.wait()
            if group.error is not None:
                raise group.error.again() from group.error
        recorded = tuple(call.recorded)
        return Committed(recorded=recorded, position=recorded[-1].position if recorded else self.position)

    async def flush(self) -> None:
        """Return when every call that has been decided so far is in the projections, or has failed."""
        if (group := self._writer.latest) is not None:
            await group.done.wait()

    async def make_room_for_removal(self) -> None:
        """Let the next commits succeed on a full disk, as far as the reserve allows. They report what still fails."""
        with contextlib.suppress(DriverError, OSError):
            if is_full(self._path.parent):
                await self._file.run(self._recorder.make_room_for_removal)

    async def _refusal_stands(self, commands: Sequence[Command]) -> bool:
        """Wait until the events on which a refusal depends are durable. Return False if they were not appended."""
        group = self._writer.latest_on([self._by_command[type(command)].stream(command.key) for command in commands])
        if group is not None:
            await group.done.wait()
        return group is None or group.error is None

    def _decide(self, commands: Sequence[Command], cause: Cause) -> Call:
        """Return the events of all commands. Works on its own copies of the states, so Rejected changes nothing."""
        assert not self._closing, "the application is closed"
        call = Call(cause, self._clock.now_ns())
        for command in commands:
            decider = self._by_command[type(command)]
            stream = decider.stream(command.key)
            state = call.states.get(stream) or self._newest(stream)
            if command.BEGINS:
                call.begun.add(stream)
            for event in decider.decide(state, command):
                if self._storage.check_event is not None:
                    self._storage.check_event(event)
                state = call.written[stream] = decider.evolve(state, event)
                # Encoded before the call is queued, so that an event that cannot be stored fails only its own call.
                topic, data = self._mapper.codec.encode(call.time_ns, cause, event)
                call.decided.append(Decided(stream, event, state, topic, data))
            call.states[stream] = state
        return call

    def _newest(self, stream: str) -> Any:
        call = self._pending.get(stream)
        return self._folds.get(stream) if call is None else call.written[stream]

    async def _number(self, group: Group) -> list[Stored]:
        """Give the events of the next group their positions and versions. Raises DriverError."""
        versions: dict[str, int] = {}
        while unknown := self._take_known_versions(group, versions):
            look_up = self._recorder.last_versions
            versions |= await trio.to_thread.run_sync(look_up, unknown, limiter=self._version_limiter)
        stored: list[Stored] = []
        for call in group.calls:
            for stream, event, _, topic, data in call.decided:
                version = versions[stream] = versions[stream] + 1
                stored.append(Stored(stream, version, topic, data))
                position = self.position + len(stored)
                call.recorded.append(
                    Recorded(
                        position=position,
                        stream=stream,
                        version=version,
                        time_ns=call.time_ns,
                        cause=call.cause,
                        event=event,
                    )
                )
        return stored

    def _take_known_versions(self, group: Group, versions: dict[str, int]) -> set[str]:
        """Add the versions of the group's streams that memory has to `versions`, and return the other streams."""
        unknown = set()
        for call in group.calls:
            for stream in call.written:
                version = self._folds.version(stream)
                if version is not None or stream in call.begun:
                    versions.setdefault(stream, version or 0)
                elif stream not in versions:
                    unknown.add(stream)
        return unknown

    # -- reading -------------------------------------------------------------------------------------------------------

    @property
    def commits(self) -> Commits:
        return self._writer.commits

    @property
    def position(self) -> int:
        """The last position that is on disk and in all projections."""
        return self.pump.position

    def state[S](self, decider: Decider[S], key: str) -> S:
        """Return the committed state of a stream, from memory.

        An unknown stream has its initial state. So has one that ended long ago or before this start; see `load`.
        """
        state: S = self._folds.get(decider.stream(key))
        return state

    async def load[S](self, decider: Decider[S], key: str) -> S:
        """Like `state`, but read an ended stream from the log if memory lacks it, and remember it for a while.

        Raises:
            DriverError: The log cannot be read.
        """
        await self._load(decider.stream(key))
        return self.state(decider, key)

    async def _load(self, stream: str) -> None:
        if self._folds.find(stream) is None:
            state = await trio.to_thread.run_sync(self._fold_history, stream, limiter=self._limiter)
            # The stream may have begun again meanwhile, and the file may have events that are not published yet.
            is_unchanged = self._folds.find(stream) is None and stream not in self._pending
            if state is not None and is_unchanged and self._folds.is_ended(stream, state):
                self._folds.remember_end(stream, state)

    def _fold_history(self, stream: str) -> Any:
        """Return the state after all events of a stream; None if it has none. Blocks."""
        decider = self._deciders[kind_of(stream)]
        state = None
        for recorded in self.history(stream):
            begins = state is None or decider.terminal(state)
            state = decider.evolve(decider.initial(key_of(stream)) if begins else state, recorded.event)
        return state

    def newest[S](self, decider: Decider[S], key: str) -> S:
        """Return the state on which the next command is decided, including events that wait for the disk.

        Used to compose transactions: commands that are passed to `execute` without an `await` in between are decided on
        the same state.
        """
        state: S = self._newest(decider.stream(key))
        return state

    def pending[S](self, decider: Decider[S]) -> list[S]:
        """Return the newest states of an aggregate's streams whose events wait for the disk. No projection has them."""
        return [self._newest(stream) for stream in self._pending if kind_of(stream) == decider.name]

    def live(self, decider: Decider[Any]) -> tuple[str, ...]:
        """Return the keys of all streams of an aggregate that have begun and not ended, sorted."""
        return tuple(sorted(self._derived.live[decider.name].keys()))

    @property
    def restored(self) -> Mapping[str, int]:
        """The position at which each projection was restored at this start; 0 if it was folded from the beginning."""
        return self._derived.restored

    def read(self, after: int, limit: int) -> list[Recorded]:
        """Return up to `limit` committed events after a position, in order. Blocks (about 6 us per event)."""
        return self._store.read(after, limit)

    def history(self, stream: str, after_version: int = 0) -> Iterator[Recorded]:
        """Yield all committed events of a stream after a version, in order and without positions. Blocks."""
        return self._store.history(stream, after_version)

    @property
    def archive(self) -> Archive:
        """The archived segments of the log."""
        return self._recorder.archive

    async def add_segment(self, *segments: SegmentEntry) -> None:
        """Add segments to the manifest, in one commit with the events that record the change.

        From then on, their positions are read from them. Only one call may be in progress.

        Raises:
            DriverError: The log cannot be written, or is being closed.
        """
        if self._closing:
            raise DriverError("seal history", "the log is being closed")
        archive = self.archive
        commands = records.records(archive.segments, segments, recorded=archive.recorded)
        await self.execute(*commands, cause=_ARCHIVER_CAUSE, segments=segments)

    async def delete_archived_rows(self) -> bool:
        """Delete some rows of events.db that are in the archive. Returns whether there are more. Raises DriverError."""
        return await self._file.run(self._recorder.delete_archived_rows)

    # -- after a commit ------------------------------------------------------------------------------------------------

    def follow(self, rows: Sequence[tuple[str, int, str, bytes]], mark_applied: Callable[[], None]) -> None:
        """Apply committed events that another node decided.

        Args:
            rows: (stream, version, topic, state) of each event, in order.
            mark_applied: Makes the events visible to readers of the log. Called after they are folded.
        """
        states: dict[str, Any] = {}
        events = []
        for notification in to_notifications((position, *row) for position, row in enumerate(rows, self.position + 1)):
            recorded = self._mapper.to_domain_event(notification)
            before = states.get(recorded.stream) or self._folds.get(recorded.stream)
            after = states[recorded.stream] = self._deciders[recorded.kind].evolve(before, recorded.event)
            events.append((recorded, after))
        mark_applied()
        self._publish(events, sum(len(state) for *_, state in rows))

    def abandon_queue(self, error: DriverError) -> None:
        """Fail the calls that were decided but not passed to the committer, because this node may no longer decide."""
        self._writer.refuse_queue(error)
        self._pending.clear()

    def _publish_group(self, group: Group) -> None:
        events: list[tuple[Recorded, Any]] = []
        for call in group.calls:
            events += zip(call.recorded, (decided.state for decided in call.decided), strict=True)
            for stream in call.written:
                if self._pending.get(stream) is call:
                    del self._pending[stream]
        self._publish(events, group.size)

    def _publish(self, events: Sequence[tuple[Recorded, Any]], size: int) -> None:
        """All steps after the commit, in order, without awaiting. Each event comes with the state after it."""
        position = events[-1][0].position
        assert position == self._recorder.position, "events are not where they were decided to be"
        for recorded, state in events:
            self._folds.put(recorded.stream, state, recorded.version)
            self._dispatcher.dispatch(recorded, state)
        self.pump.publish(events, size)
        self._housekeeper.note(position, size)

    def _forget_pending(self) -> None:
        # The waiting events were not appended, so the next command must be decided on the committed state.
        assert self._recorder.position == self.position, "a commit that failed may be in the log: restart the engine"
        self._pending.clear()

    # -- derived state -------------------------------------------------------------------------------------------------

    async def save_snapshots(self) -> None:
        """Save the projections to views.db now. If that fails, only the next start takes longer."""
        views = self._derived.take(self.position)
        await trio.to_thread.run_sync(self._save, self.position, views, limiter=self._limiter)

    def _save(self, position: int, views: Mapping[str, SavedState]) -> None:
        try:
            self._recorder.confirm(position)
            chain_hash = self._recorder.chain_hash_at(position)
        except DriverError as error:
            _LOGGER.warning("derived state is not checkpointed, the next start takes longer: %s", error)
            return
        assert chain_hash is not None, "the log's head is not the end of a commit"
        self._derived.save(Head(position=position, chain_hash=chain_hash), views)
        self._file.wal_checkpoint()
