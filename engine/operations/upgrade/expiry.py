"""Drops old upgrades, which then can no longer be rolled back, and removes snapshots that have expired."""

import math
from contextlib import suppress
from functools import partial

import trio

from engine.aggregates.catalog import KEPT, SNAPSHOT, UPGRADE
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import UPGRADE_ACTOR
from engine.config.daemon import DaemonConfig
from engine.eventlog.pump import log_grows
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.backoff import RETRY_S_MAX
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import Rejected
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.upgrade.targets import drops, expiry_of, snapshots_of

DELAY_S = 1.0
"""Collects the events of one command."""
_CAUSE = Cause(actor=UPGRADE_ACTOR, correlation="expiry")


class UpgradeExpiry:
    """A background task that drops the records of old upgrades, and removes expired snapshots that nothing needs."""

    def __init__(self, store: StateStore, config: DaemonConfig, snapshots: SnapshotOperations) -> None:
        self._store = store
        self._config = config
        self._snapshots = snapshots

    async def run(self, _after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "expiry of upgrades and snapshots", self._expire_forever)
            task_status.started()

    async def _expire_forever(self) -> None:
        store = self._store
        views = store.views
        while True:
            await trio.sleep(DELAY_S)
            position = store.pump.position
            now_ns = store.steady_clock.now_ns()
            if not await log_failure(partial(self._expire, now_ns), "cannot remove snapshots"):
                await trio.sleep(RETRY_S_MAX)
                continue
            ends = (expiry_of(state, views, self._config) for state in views.upgrades)
            times = (*ends, *(snapshot.expires_at for snapshot in views.snapshots))
            next_ns = min((at for at in times if at is not None and at > now_ns), default=math.inf)
            with trio.move_on_after((next_ns - now_ns) / SECOND_NS):
                await log_grows(
                    store.pump, position, UPGRADE.name, SNAPSHOT.name, *([KEPT.name] if views.upgrades else ())
                )

    async def _expire(self, now_ns: int) -> None:
        """Drop and remove. A refusal means that another event has come first, which starts the next round."""
        views = self._store.views
        for project in list(views.upgrades.keys()):
            if commands := drops(self._store.log.newest(UPGRADE, project), views, self._config, now_ns):
                with suppress(Rejected):
                    await self._store.log.execute(*commands, cause=_CAUSE)
        needed = {reference for state in views.upgrades for reference in snapshots_of(state)}
        needed.update(
            name for snapshot in views.snapshots if snapshot.held for name in (snapshot.reference, snapshot.spec.source)
        )
        in_use = {state.rollback.keep_as for state in views.upgrades if state.rollback}
        unused = (
            snapshot
            for snapshot in views.snapshots.all_ready()
            if snapshot.reference not in needed and snapshot.name not in in_use
        )
        if expired := [
            snapshot for snapshot in unused if snapshot.expires_at is not None and snapshot.expires_at <= now_ns
        ]:
            with suppress(Rejected):
                await self._snapshots.remove(expired, _CAUSE)
