"""The tasks of reactors: at most one per key at a time, repeated as long as the log requires it.

Unexpected errors are logged. They end neither the reactor nor the engine.
"""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

import trio

from engine.lib.concurrency.backoff import Backoff
from engine.lib.errors import DriverError, ErrorKind

logger = logging.getLogger("ishmael.reactors")


class KeyedTasks:
    """Runs tasks in a nursery, at most one for each key at a time."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery
        self._running: dict[Hashable, trio.Event] = {}
        self._requested_again: set[Hashable] = set()

    def start(
        self, key: Hashable, work: Callable[[], Awaitable[None]], is_needed: Callable[[], bool] | None = None
    ) -> None:
        """Start a task, unless one with this key is running.

        Args:
            key: Identifies the task.
            work: What the task does.
            is_needed: Returns whether the task is still required. As long as it is, a failed task is repeated with
                delays from 0.1 s to 30 s, and a task that was requested again while it ran is repeated once, because it
                may have used an older state. Without it, the task runs once.
        """
        if key in self._running:
            self._requested_again.add(key)
            return
        self._running[key] = trio.Event()
        self._nursery.start_soon(self._run, key, work, is_needed, name=f"work {key!r}")

    def __contains__(self, key: Hashable) -> bool:
        """Whether the task is running."""
        return key in self._running

    async def settled(self, key: Hashable) -> None:
        """Wait until the task has ended. Returns immediately if there is none."""
        event = self._running.get(key)
        if event is not None:
            await event.wait()

    async def _run(
        self, key: Hashable, work: Callable[[], Awaitable[None]], is_needed: Callable[[], bool] | None
    ) -> None:
        try:
            if is_needed is None:
                await self._try(key, work)
                return
            self._requested_again.add(key)
            while key in self._requested_again:
                await self._repeat(key, work, is_needed)
        except Exception:
            # `is_needed` failed, so it is unknown whether to continue. The next event of the stream requests the task
            # again.
            logger.exception("task %r was abandoned", key)
        finally:
            self._requested_again.discard(key)
            self._running.pop(key).set()

    async def _repeat(self, key: Hashable, work: Callable[[], Awaitable[None]], is_needed: Callable[[], bool]) -> None:
        """Try the work until it succeeds, or is no longer needed."""
        with Backoff() as backoff:
            while True:
                self._requested_again.discard(key)
                if not is_needed() or (error := await self._try(key, work)) is None:
                    return
                await trio.sleep_until(backoff.next_attempt_at(error))

    @staticmethod
    async def _try(key: Hashable, work: Callable[[], Awaitable[None]]) -> Exception | None:
        try:
            await work()
        except DriverError as error:
            if not (error.retriable or error.kind is ErrorKind.DISK_FULL):
                logger.exception("work %r failed", key)
            else:
                logger.warning("task %r failed and will be retried: %s", key, error.message)
            return error
        except Exception as error:
            # A bug, or an unexpected error of the system. The intent stays open in the log.
            logger.exception("work %r failed", key)
            return error
        return None


async def retry_until_done[T](attempt: Callable[[], Awaitable[T]], log_prefix: str) -> T:
    """Repeat an idempotent operation until it raises no DriverError, with delays from 0.1 s to 30 s."""
    with Backoff() as backoff:
        while True:
            try:
                return await attempt()
            except DriverError as error:
                due_at = backoff.next_attempt_at(error)
                logger.warning("%s: %s; retrying in %.1f s", log_prefix, error.message, due_at - trio.current_time())
            await trio.sleep_until(due_at)


async def log_failure(work: Callable[[], Awaitable[object]], log_prefix: str) -> bool:
    """Run an operation that is repeated later anyway. Log its DriverError, and return whether it succeeded."""
    try:
        await work()
    except DriverError as error:
        logger.warning("%s: %s", log_prefix, error.message)
        return False
    return True


class KeyedLocks:
    """Locks by name. A lock exists only while a task holds it or waits for it."""

    def __init__(self) -> None:
        self._locks: dict[Hashable, trio.Lock] = {}

    def is_held(self, name: Hashable) -> bool:
        return name in self._locks

    @asynccontextmanager
    async def hold(self, name: Hashable) -> AsyncIterator[None]:
        """Hold the lock with this name. Waiters get it in the order of their arrival.

        The wait has no deadline, because the holder has one. It can be cancelled.
        """
        lock = self._locks.setdefault(name, trio.Lock())
        try:
            async with lock:
                yield
        finally:
            if not lock.locked():
                self._locks.pop(name, None)


class KeyedLimiters:
    """A limiter for each key, so that the tasks of a remote host that stalls do not block those of other hosts."""

    def __init__(self, tokens: int) -> None:
        self._tokens = tokens
        self._in_use = WeakValueDictionary[object, trio.CapacityLimiter]()

    def __getitem__(self, key: object) -> trio.CapacityLimiter:
        return self._in_use.setdefault(key, trio.CapacityLimiter(self._tokens))

    def resize(self, tokens: int) -> None:
        """Change the limit of all keys from now on."""
        self._tokens = tokens
        for limiter in self._in_use.values():
            limiter.total_tokens = tokens
