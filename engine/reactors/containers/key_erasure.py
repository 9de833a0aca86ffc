"""Erases the keys of removed containers, which makes their encrypted values in the log unreadable.

Nothing waits for an erasure, and each needs a synced write of the key store, so they are collected for a second. If a
crash prevents one, the next start finds it: a key without a container.
"""

from __future__ import annotations

import logging

import trio

from engine.aggregates.container.events import ContainerRemoved
from engine.aggregates.decider import Recorded
from engine.bulkhead import run_forever
from engine.errors import PortError
from engine.reactors.base import ReactorContext, follow_log

logger = logging.getLogger("ishmael.keys")
GATHER_S = 1.0
RETRY_S = 60.0


class KeyReactor:
    """Run inside the root nursery."""

    def __init__(self, context: ReactorContext) -> None:
        self._context = context
        self._doomed: set[str] = set()
        self._more = trio.Event()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Erase the remaining keys of an earlier engine, then follow the log from `after`."""
        living = {f"container:{state.container_id}" for state in self._context.views.containers}
        self._doomed |= {owner for owner in self._context.vault.owners() if not owner.startswith("plugin:")} - living
        if self._doomed:
            self._more.set()
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "key erasures", self._erase_forever)
            task_status.started()
            await follow_log(self._context, "keys", after, ContainerRemoved.NAME, handle=self._doom)

    def _doom(self, removed: Recorded) -> None:
        self._doomed.add(removed.stream)
        self._more.set()

    async def _erase_forever(self) -> None:
        while True:
            await self._more.wait()
            await trio.sleep(GATHER_S)
            self._more = trio.Event()
            doomed, self._doomed = self._doomed, set()
            try:
                await self._context.vault.erase(*doomed)
            except Exception as error:
                logger.warning("%d keys could not be erased: %s; again in a minute", len(doomed), error)
                if not isinstance(error, PortError):
                    logger.exception("an erasure failed unexpectedly")
                self._doomed |= doomed
                self._more.set()
                await trio.sleep(RETRY_S)
