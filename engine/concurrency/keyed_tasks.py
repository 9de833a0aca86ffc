"""The tasks of reactors: at most one per key at a time, repeated as long as the log requires it.

Unexpected errors are logged; they end neither the reactor nor the engine. Does not know: the effects.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager
from typing import TypeVar

import trio

from engine.errors import DriverError, ErrorKind

logger = logging.getLogger("ishmael.reactors")
T = TypeVar("T")
RETRY_S_MIN, RETRY_S_MAX = 0.1, 30.0


class KeyedTasks:
    """Tasks by key in one nursery.

    wanted: whether the log still requires the task. As long as it does, a failed task is repeated after 0.1 s, and then
    with increasing delays of up to 30 s. A task that was requested again while it ran is repeated once, because it may
    have used an older state. Without `wanted` it runs once.
    """

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._running: dict[Hashable, trio.Event] = {}
        self._asked_again: set[Hashable] = set()

    def begin(
        self, key: Hashable, work: Callable[[], Awaitable[None]], wanted: Callable[[], bool] | None = None
    ) -> None:
        if key in self._running:
            self._asked_again.add(key)
            return
        self._running[key] = trio.Event()
        self._nursery.start_soon(self._run, key, work, wanted, name=f"work {key!r}")

    def __contains__(self, key: Hashable) -> bool:
        """Whether the task is running."""
        return key in self._running

    async def settled(self, key: Hashable) -> None:
        """Wait until the task has ended. Returns immediately if there is none."""
        event = self._running.get(key)
        if event is not None:
            await event.wait()

    async def _run(self, key: Hashable, work: Callable[[], Awaitable[None]], wanted: Callable[[], bool] | None) -> None:
        delay_s = RETRY_S_MIN
        try:
            while wanted is None or wanted():
                self._asked_again.discard(key)
                done = await self._try(key, work)
                if wanted is None or (done and key not in self._asked_again):
                    return
                if not done:
                    await trio.sleep(delay_s)
                    delay_s = min(2 * delay_s, RETRY_S_MAX)
        except Exception:
            # `wanted` failed, so it is unknown whether to continue. The next event of the stream requests the task
            # again.
            logger.exception("task %r was abandoned", key)
        finally:
            self._asked_again.discard(key)
            self._running.pop(key).set()

    @staticmethod
    async def _try(key: Hashable, work: Callable[[], Awaitable[None]]) -> bool:
        try:
            await work()
        except DriverError as error:
            if not (error.retriable or error.kind is ErrorKind.DISK_FULL):
                logger.exception("work %r failed", key)
            else:
                logger.warning("task %r failed and will be repeated: %s", key, error.message)
            return False
        except Exception:
            # A bug, or an unexpected error of the system. The intent stays open in the log.
            logger.exception("work %r failed", key)
            return False
        return True


async def retry_until_done(attempt: Callable[[], Awaitable[T]], trouble: str) -> T:
    """Repeat until there is no DriverError, after 0.1 s and then with increasing delays of up to 30 s. Only for
    operations that may be repeated."""
    delay_s = RETRY_S_MIN
    while True:
        try:
            return await attempt()
        except DriverError as error:
            logger.warning("%s: %s; again in %.1f s", trouble, error.message, delay_s)
        await trio.sleep(delay_s)
        delay_s = min(2 * delay_s, RETRY_S_MAX)


async def log_failure(work: Callable[[], Awaitable[object]], trouble: str) -> bool:
    """Return whether the operation succeeded; a DriverError is logged. For operations that are repeated later
    anyway."""
    try:
        await work()
    except DriverError as error:
        logger.warning("%s: %s", trouble, error.message)
        return False
    return True


class Turns:
    """Locks by name. A lock exists only while a task holds it or waits for it."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, trio.Lock] = {}

    def taken(self, name: Hashable) -> bool:
        return name in self._locks

    @asynccontextmanager
    async def turn(self, name: Hashable) -> AsyncIterator[None]:
        """Wait for the lock in the order of arrival, without a deadline: its holder has one, and the wait can be
        cancelled."""
        lock = self._locks.setdefault(name, trio.Lock())
        try:
            async with lock:
                yield
        finally:
            if not lock.locked():
                self._locks.pop(name, None)
