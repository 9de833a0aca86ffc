"""Groups calls and commits their events together (group commit). Calls wait here until their events are durable.

Does not know: how calls are decided, how a group becomes durable, what is published afterwards.
"""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

import trio

from engine.aggregates.decider import Cause, Event, Recorded
from engine.eventlog.archive.store import SegmentEntry
from engine.eventlog.mapper import Stored
from engine.eventlog.write.committer import Committer
from engine.lib.errors import DriverError

STALLED_S = 30.0


class Decided(NamedTuple):
    """An event that has no position and no version yet.

    Attributes:
        state: The state of its stream after it.
        topic: Its stored name.
        data: Its stored bytes.
    """

    stream: str
    event: Event
    state: Any
    topic: str
    data: bytes


class Call:
    """One `execute` between its decision and its commit."""

    __slots__ = ("begun", "cause", "decided", "recorded", "segments", "states", "time_ns", "written")

    def __init__(self, cause: Cause, time_ns: int) -> None:
        self.cause = cause
        self.time_ns = time_ns
        self.decided: list[Decided] = []
        self.recorded: list[Recorded] = []  # the same events, once they are numbered
        self.segments: Sequence[SegmentEntry] = ()  # new entries of the archive's manifest
        self.states: dict[str, Any] = {}  # the state after this call of each stream that it read
        self.written: dict[str, Any] = {}  # the state after this call of each stream that it appends to
        self.begun: set[str] = set()  # the streams whose keys were generated for this call


class Group:
    """Calls that are committed together, in their order, and the event that all of them wait for."""

    __slots__ = ("calls", "done", "error", "size")

    def __init__(self) -> None:
        self.calls: list[Call] = []
        self.size = 0  # the stored bytes of its events
        self.done = trio.Event()
        self.error: DriverError | None = None

    def __len__(self) -> int:
        return len(self.calls)

    def wrote(self, streams: Iterable[str]) -> bool:
        """Whether the group appends to one of the streams."""
        return any(not call.written.keys().isdisjoint(streams) for call in self.calls)

    def fail(self, error: DriverError) -> None:
        self.error = error
        self.done.set()


class Commits:
    """The health of commits, for metrics and conditions.

    Attributes:
        observers: Called with the duration of each commit, in seconds.
        failure: The error of the last commit; "" if it succeeded.
        began_at: When the commit in progress began, by trio's clock; None if there is none.
    """

    def __init__(self) -> None:
        self.observers: list[Callable[[float], None]] = []
        self.failure = ""
        self.began_at: float | None = None

    @property
    def is_stalled(self) -> bool:
        return self.began_at is not None and trio.current_time() - self.began_at > STALLED_S


class GroupWriter:
    """Collects calls while a commit is in progress, and commits them together.

    Args:
        number: Returns the events of a group as they are stored. It may await, and must then include the calls that
            have joined the group meanwhile. Raises DriverError.
        publish: Called for each durable group; must not await.
        undo: Called when a group was not appended, after the calls behind it have failed too.
        calls_max: A group with this many calls takes no more.
        bytes_max: A group with this many bytes takes no more calls; 0 for no limit.
    """

    def __init__(
        self,
        committer: Committer,
        *,
        number: Callable[[Group], Awaitable[list[Stored]]],
        publish: Callable[[Group], None],
        undo: Callable[[], None],
        calls_max: int,
        bytes_max: int = 0,
    ) -> None:
        self._committer = committer
        self._number = number
        self._publish = publish
        self._undo = undo
        self._calls_max = calls_max
        self._bytes_max = bytes_max
        self._empty_group = Group()
        self._queue = Group()
        self._in_flight = self._empty_group
        self._wake = trio.Event()
        self._room: trio.Event | None = None  # set while a caller waits for it
        self._closing = False
        self.commits = Commits()

    @property
    def busy(self) -> bool:
        """Whether any call waits."""
        return bool(self._queue or self._in_flight)

    @property
    def full(self) -> bool:
        return len(self._queue.calls) >= self._calls_max or 0 < self._bytes_max <= self._queue.size

    async def wait_for_room(self) -> None:
        while self.full:
            if self._room is None:
                self._room = trio.Event()
            await self._room.wait()

    def add(self, call: Call) -> Group:
        """Add a call. Returns the group that it is committed with."""
        self._queue.calls.append(call)
        self._queue.size += sum(len(decided.data) for decided in call.decided)
        if len(self._queue.calls) == 1:
            self._wake.set()
        return self._queue

    def latest_on(self, streams: Iterable[str]) -> Group | None:
        """Return the last waiting group that writes to one of the streams: decisions on these streams depend on it."""
        return next((group for group in (self._queue, self._in_flight) if group.wrote(streams)), None)

    @property
    def latest(self) -> Group | None:
        """The last group that waits, if any does."""
        return self._queue or self._in_flight or None

    def refuse_queue(self, error: DriverError) -> None:
        """Fail the calls that were not passed to the committer. Nothing of them was appended."""
        queue, self._queue = self._queue, Group()
        queue.fail(error)
        self._make_room()

    def close(self) -> None:
        """Make `run` return when all waiting calls are finished."""
        self._closing = True
        self._wake.set()

    async def run(self) -> None:
        """Commit groups until `close`."""
        # Shielded, so that calls from shielded cleanup code are still committed while the engine is being cancelled.
        with trio.CancelScope(shield=True):
            while True:
                await self._wake.wait()
                self._wake = trio.Event()
                # Tasks that are ready to run can still join the group.
                await trio.lowlevel.cancel_shielded_checkpoint()
                while self._queue.calls:
                    await self._commit_group()
                if self._closing:
                    return

    async def _commit_group(self) -> None:
        group = self._queue
        observers = tuple(self.commits.observers)
        began = self.commits.began_at = trio.current_time()
        try:
            stored = await self._number(group)
        except DriverError as error:
            self.refuse_queue(error)
            self._undo()
        else:
            if group is self._queue:  # Otherwise it was refused meanwhile.
                self._in_flight, self._queue = group, Group()
                self._make_room()
                segments = [segment for call in group.calls for segment in call.segments]
                await self._committer.commit(stored, partial(self._settle, group), segments)
        self.commits.began_at = None
        self.commits.failure = "" if group.error is None else group.error.message
        for observe in observers:
            observe(trio.current_time() - began)
        if group.error is None:
            await trio.lowlevel.cancel_shielded_checkpoint()

    def _make_room(self) -> None:
        if self._room is not None:
            self._room.set()
            self._room = None

    def _settle(self, group: Group, error: DriverError | None) -> None:
        self._in_flight = self._empty_group
        if error is None:
            self._publish(group)
            group.done.set()
            return
        # Nothing of these calls was appended, and later calls were decided on events that do not exist.
        group.fail(error)
        self.refuse_queue(error)
        self._undo()
