"""Lets one `docker upgrade` at a time work on a project, from before its pulls until its end.

A lock exists only in memory, and lasts as long as the request that has taken it. A connection can outlive its client by
many minutes, so the client also sends heartbeats.
"""

import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import trio

from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected

SILENCE_S_MAX = 30.0
"""A client that has sent no heartbeat for this long has gone."""
PING_S = 1.0
"""A connection whose client is gone may only end when something is written to it."""


@dataclass
class RunLock:
    """The lock of one client on a project.

    Attributes:
        heard_at: The time of the client's last heartbeat, by trio's clock.
    """

    lock_id: str
    heard_at: float

    @property
    def is_silent(self) -> bool:
        return trio.current_time() - self.heard_at > SILENCE_S_MAX


class RunLocks:
    """Holds the `RunLock` of each project. Methods raise Rejected(CONFLICT) for a lock that has ended."""

    def __init__(self, store: StateStore) -> None:
        self._store = store
        self._by_project: dict[str, RunLock] = {}

    async def hold(self, project: str, send: Callable[[str | RunLock | None], Awaitable[None]]) -> None:
        """Wait for a project's lock, send it, and hold it until this is cancelled or the lock has ended.

        A sentence is sent if there is a wait, and None every second.
        """
        async with self.taken(project, send) as lock:
            lock.heard_at = trio.current_time()
            await send(lock)
            while self._by_project.get(project) is lock:
                await trio.sleep(PING_S)
                await send(None)

    @asynccontextmanager
    async def taken(self, project: str, send: Callable[[str | None], Awaitable[None]]) -> AsyncIterator[RunLock]:
        """Wait for a project's lock, and hold it during the block, without heartbeats."""
        if self._is_busy(project):
            await send(f"Waiting for another upgrade or rollback of {project}.")
        while self._is_busy(project):
            await send(None)
            await trio.sleep(PING_S)
        lock = self._by_project[project] = RunLock(self._store.entropy.hex_id(), math.inf)
        try:
            yield lock
        finally:
            self.release(project, lock)

    def _is_busy(self, project: str) -> bool:
        lock = self._by_project.get(project)
        return (lock is not None and not lock.is_silent) or project in self._store.views.upgrades.locked

    def renew(self, project: str, lock_id: str) -> RunLock:
        """Note a sign of life from the holder of a lock, and return the lock."""
        lock = self._by_project.get(project)
        if lock is None or lock.lock_id != lock_id:
            raise Rejected(
                Reason.CONFLICT,
                "this command has lost contact with the engine, "
                f"so the project {project} is no longer reserved for it: try again",
            )
        lock.heard_at = trio.current_time()
        return lock

    def release(self, project: str, lock: RunLock) -> None:
        if self._by_project.get(project) is lock:
            del self._by_project[project]
