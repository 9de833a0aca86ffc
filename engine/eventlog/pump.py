"""Wakes subscribers of the log by position.

Owns: a ring of recent events, cursors over it, and waiters on single streams. Does not know: how events are written,
what subscribers do.

A subscriber is a cursor, not a queue, so a slow one costs no memory and misses nothing: events that have left the ring
are read from the log. A subscriber can name what it follows (kinds of aggregates or single events). Other events do not
wake it, and its cursor skips them: an engine has a dozen subscribers, and most events concern one. A waiter is a
predicate on the state of one stream. The writer evaluates it right after each event of that stream, so that it sees
every state.
"""

import contextlib
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Any, cast

import trio

from engine.aggregates.decider import Decider, Recorded
from engine.eventlog.derived.folds import Folds
from engine.lib.errors import StuckError

RING_EVENTS = 2048
RING_BYTES = 8 << 20
CHUNK_EVENTS = 256

Read = Callable[[int, int], Sequence[Recorded]]
"""(after, limit) -> events; blocking"""


class _Waiter:
    """One caller of `until`: its predicate, and the result when there is one."""

    __slots__ = ("arrived", "error", "is_for_outcome", "predicate", "state")

    def __init__(self, predicate: Callable[[Any], object], *, is_for_outcome: bool) -> None:
        self.predicate = predicate
        self.is_for_outcome = is_for_outcome
        self.arrived = trio.Event()
        self.state: Any = None
        self.error: Exception | None = None

    def check(self, state: Any, *, ended: bool) -> None:
        """Finish if the predicate holds for this state, or if it is the last state of the stream."""
        if self.arrived.is_set():
            return
        try:
            if not self.predicate(state) and not ended:
                return
        except Exception as error:
            self.error = error
        self.state = state
        self.arrived.set()


class _Sleeper:
    """A subscriber that has seen all events, with the position at which it continues when it is woken."""

    __slots__ = ("cursor", "woken")

    def __init__(self, cursor: int) -> None:
        self.cursor = cursor
        self.woken = trio.Event()


_ANY_TOPIC = frozenset({""})


class Pump:
    """Passes committed events to subscribers and waiters.

    Args:
        read: Returns events that have left the ring.
        folds: The committed states of streams.
        load: Makes `folds` remember a stream that ended long ago.
    """

    def __init__(
        self,
        *,
        read: Read,
        folds: Folds,
        load: Callable[[str], Awaitable[None]],
        limiter: trio.CapacityLimiter,
        ring_events: int = RING_EVENTS,
    ) -> None:
        self._read = read
        self._folds = folds
        self._load = load
        self._limiter = limiter
        self._ring: deque[Recorded] = deque(maxlen=ring_events)
        self._groups: deque[tuple[int, int]] = deque()
        """The last position and the bytes of each group that has events in the ring."""
        self._ring_bytes = 0
        self._sleepers: dict[str, set[_Sleeper]] = {}
        self._waiters: dict[str, list[_Waiter]] = {}
        self.position = 0
        """The last position that subscribers can see."""

    def publish(self, events: Sequence[tuple[Recorded, Any]], size: int = 0) -> None:
        """Publish a group of committed events. Called by the writer.

        Args:
            events: The events in order, each with the state of its stream after it.
            size: The stored size of the events, in bytes.
        """
        before = self.position
        topics = {"": None}  # an ordered set; "" stands for any topic
        for recorded, state in events:
            topics[recorded.kind] = topics[recorded.event.NAME] = None
            self._ring.append(recorded)
            self.position = recorded.position
            waiters = self._waiters.get(recorded.stream)
            if waiters:
                ended = self._folds.is_ended(recorded.stream, state)
                for waiter in waiters:
                    waiter.check(state, ended=ended)
        self._trim_ring(size)
        for topic in topics:
            for sleeper in self._sleepers.get(topic, ()):
                if not sleeper.woken.is_set():
                    sleeper.cursor = before
                    sleeper.woken.set()

    def _trim_ring(self, added_bytes: int) -> None:
        """Account for the newest group, and drop the oldest ones while the ring has too many bytes."""
        self._groups.append((self.position, added_bytes))
        self._ring_bytes += added_bytes
        while self._ring and (self._ring_bytes > RING_BYTES or self._groups[0][0] < self._ring[0].position):
            last, size = self._groups.popleft()
            self._ring_bytes -= size
            while self._ring and self._ring[0].position <= last:
                self._ring.popleft()

    async def subscribe(self, after: int, *topics: str) -> AsyncIterator[Recorded]:
        """Yield every event after a position, in order: first the past ones, then new ones as they come.

        Cancel-safe. Stop by leaving the loop, and close the generator with `contextlib.aclosing`.

        Args:
            after: The position of the last event that the caller has seen.
            *topics: Yield only events of these kinds (`container`) or with these names (`container.removed`).
        """
        cursor = after
        followed = frozenset(topics)
        while True:
            if cursor < self.position:
                await trio.lowlevel.checkpoint()
            while cursor >= self.position:  # a follower's log may not have reached `after` yet
                cursor = max(cursor, await self._sleep(followed or _ANY_TOPIC))
            for recorded in await self._next(cursor):
                cursor = recorded.position
                if not followed or recorded.kind in followed or recorded.event.NAME in followed:
                    yield recorded

    async def _sleep(self, topics: frozenset[str]) -> int:
        """Wait for an event of one of the topics. Returns a cursor before the first of them."""
        sleeper = _Sleeper(self.position)
        for topic in topics:
            self._sleepers.setdefault(topic, set()).add(sleeper)
        try:
            await sleeper.woken.wait()
        finally:
            for topic in topics:
                self._sleepers[topic].discard(sleeper)
        return sleeper.cursor

    async def until[S](self, decider: Decider[S], key: str, predicate: Callable[[S], object]) -> S:
        """Wait until `predicate` holds for the committed state of a stream, and return that state.

        Also returns when the stream ends, because no further state will come; check the result. A stream without events
        has not ended. Cancel-safe; the caller sets deadlines.
        """
        return await self._wait(decider, key, _Waiter(predicate, is_for_outcome=False))

    async def outcome[S](self, decider: Decider[S], key: str, predicate: Callable[[S], object]) -> S:
        """Like `until`, for a state that a reactor must bring about.

        Raises:
            StuckError: A step for this stream has failed for a minute, and has just failed again.
        """
        return await self._wait(decider, key, _Waiter(predicate, is_for_outcome=True))

    def fail_outcomes(self, stream: str, error: StuckError) -> None:
        """End the calls of `outcome` that wait for a stream now."""
        for waiter in self._waiters.get(stream, ()):
            if waiter.is_for_outcome and not waiter.arrived.is_set():
                waiter.error = error.again()
                waiter.arrived.set()

    async def _wait[S](self, decider: Decider[S], key: str, waiter: _Waiter) -> S:
        stream = decider.stream(key)
        waiters = self._waiters.setdefault(stream, [])
        waiters.append(waiter)
        try:
            if self._folds.find(stream) is None:
                await self._load(stream)
            found = self._folds.find(stream)
            waiter.check(self._folds.get(stream), ended=found is not None and self._folds.is_ended(stream, found))
            await waiter.arrived.wait()
        finally:
            waiters.remove(waiter)
            if not waiters and self._waiters.get(stream) is waiters:
                del self._waiters[stream]
        if waiter.error is not None:
            raise waiter.error
        state: S = waiter.state
        return state

    async def _next(self, cursor: int) -> Sequence[Recorded]:
        """Return at least one event after the cursor, which must be before the end of the log."""
        if self._ring and cursor + 1 >= self._ring[0].position:
            start = cursor + 1 - self._ring[0].position
            # By index, because a deque is then searched from its nearer end. Most subscribers want the newest events.
            return [self._ring[index] for index in range(start, min(start + CHUNK_EVENTS, len(self._ring)))]
        events = await trio.to_thread.run_sync(self._read, cursor, CHUNK_EVENTS * 4, limiter=self._limiter)
        # The file may already have a group that projections have not seen. Subscribers must not see it earlier.
        visible = [recorded for recorded in events if recorded.position <= self.position]
        assert visible, "events have disappeared from the log"
        return visible


async def next_event(pump: Pump, after: int, *topics: str) -> Recorded:
    """Wait for the first event after a position, of one of the topics if any are named."""
    async with contextlib.aclosing(cast("AsyncGenerator[Recorded]", pump.subscribe(after, *topics))) as events:
        return await anext(events)


async def log_grows(pump: Pump, after: int, *topics: str) -> None:
    """Return when the log has an event after a position, of one of the topics if any are named."""
    if topics or pump.position <= after:
        await next_event(pump, after, *topics)
