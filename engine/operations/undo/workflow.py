"""The background work of `docker undo`: it completes restores, and discards removed objects that exceed a limit.

The limits are on age, number and disk space. reactors/kept_files.py deletes the files of discarded objects.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import KEPT, NETWORK, VOLUME
from engine.aggregates.container import commands as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Cause, Recorded
from engine.aggregates.kept import (
    DiscardKept,
    KeptRestoreRequested,
    KeptState,
    KeptStatus,
    ObjectKind,
    ReportKeptRestored,
)
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.volume import VolumeStatus
from engine.eventlog.pump import log_grows
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks, log_failure
from engine.lib.errors import Rejected
from engine.operations.container.dependencies import DependencyWait
from engine.operations.disk.watch import DiskWatch
from engine.planning.claims import Deleter
from engine.planning.container.start_order import DependencyGraph, has_dependencies
from engine.planning.disk import SETTLE_S_MAX, is_space_pending
from engine.planning.undo import limits
from engine.reactors.container.start_stop import record_refused_start, start_commands, wait_until_settled
from engine.reactors.kept_files import CAUSE, KeptFileReactor
from engine.reactors.settings import LiveSettings

NAME = "undo"
CHECK_S = 5.0
SHRINK_BYTES = 1 << 20
"""The limits are applied again after CHECK_S, or when space is short and has shrunk by this much. That is skipped
if the log has no new event, no record has expired, and the free space has not crossed a limit."""
SETTLE_S = 0.1
"""The pause after a discard, in which removals that are still in progress free their space."""


class UndoWorkflow:
    """Completes the restores that `docker undo` has recorded, also after a crash. It is started after the reactors.

    Args:
        booted: Set once restart policies have started their containers. Restored containers may depend on those.
    """

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        files: KeptFileReactor,
        watch: DiskWatch,
        booted: trio.Event,
    ) -> None:
        self._store = store
        self._settings = settings
        self._files = files
        self._watch = watch
        self._booted = booted
        self._config = settings.config.undo
        if settings.config.disk.keep_free and not self._config.min_free:
            self._config = replace(self._config, min_free="0%")  # `SpaceReclaimer` deletes other things first.
        self._kept = store.views.kept
        self.cancel_scope = trio.CancelScope()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Complete the restores that a restart has interrupted, and then those requested after log position `after`.

        Meanwhile, discard the removed objects that exceed the limits of `docker undo`.
        """
        with self.cancel_scope:
            async with trio.open_nursery() as nursery:
                tasks = KeyedTasks(nursery)
                for requester in dict.fromkeys(r.restored_by for r in self._kept if r.status is KeptStatus.RESTORING):
                    self._start_restore(tasks, requester)
                run_forever(nursery, "limits of undo", self._apply_limits_forever)
                task_status.started()
                handle = partial(self._handle, tasks)
                await follow_log(self._store, NAME, after, KeptRestoreRequested.NAME, handle=handle)

    def _handle(self, tasks: KeyedTasks, recorded: Recorded) -> None:
        if isinstance(recorded.event, KeptRestoreRequested):
            self._start_restore(tasks, recorded.event.by)

    # -- restores ------------------------------------------------------------------------------------------------------

    def _start_restore(self, tasks: KeyedTasks, requester: Cause) -> None:
        def pending() -> list[KeptState]:
            return [r for r in self._kept if r.status is KeptStatus.RESTORING and r.restored_by == requester]

        with self._store.working_on(NAME, lambda: [KEPT.stream(record.kept_id) for record in pending()]):
            tasks.start(requester, lambda: self._complete_restore(pending(), requester), lambda: bool(pending()))

    async def _complete_restore(self, records: Sequence[KeptState], requester: Cause) -> None:
        """Wait for the volumes and networks of one undo, and then start its containers, each after its dependencies."""
        store = self._store
        to_start = {record.removed.key: record for record in records if record.removed.was_running}
        reports = [
            ReportKeptRestored(kept_id=record.kept_id, error=await self._wait_for(record))
            for record in records
            if not record.removed.was_running
        ]
        await store.report(NAME, requester.correlation, *reports)
        await self._booted.wait()
        dependencies = DependencyWait(store, self._settings.config.dependency_timeout_s)
        states = sorted(map(store.container, to_start), key=lambda state: state.started_at)
        ordered = DependencyGraph(store.views.containers).in_start_order(states)
        for state in sorted(ordered, key=has_dependencies):  # Those that need nothing do not wait behind others.
            await self._start(to_start[state.container_id], dependencies, requester)

    async def _wait_for(self, record: KeptState) -> str:
        """Wait until a volume or network can be used. Return the error of a network that the kernel has refused."""
        pump = self._store.pump
        removed = record.removed
        if removed.volume is not None:
            # It may have another name now, so it is found by its record.
            for volume in self._store.views.volumes:
                if volume.kept_id == record.kept_id:
                    await pump.outcome(VOLUME, volume.name, lambda now: now.status is not VolumeStatus.RESTORING)
        elif removed.network is not None:
            network = await pump.outcome(NETWORK, removed.key, lambda now: now.settled)
            return network.error if network.status is NetworkStatus.FAILED else ""
        return ""

    async def _start(self, record: KeptState, dependencies: DependencyWait, requester: Cause) -> None:
        """Request the start together with the end of the record, so that a crash cannot repeat it."""
        store = self._store
        container_id = ContainerID(record.removed.key)
        restored = ReportKeptRestored(kept_id=record.kept_id)
        earlier = record.removed.container.earlier if record.removed.container else None

        def is_untouched() -> bool:
            state = store.newest(container_id)
            return state.status is Status.EXITED and earlier is not None and state.run == earlier.run

        if is_untouched():  # It ran before its removal, so it starts also if a condition is not met.
            await dependencies.wait(store.newest(container_id))
        try:
            if is_untouched():
                intent = c.StartContainer(container_id=container_id, at=store.clock.now_ns())
                start = start_commands(store, self._settings.host.ephemeral, store.newest(container_id), intent)
                await store.log.execute(*start, restored, cause=requester)
        except Rejected as error:
            await record_refused_start(store, container_id, error, requester)
        await store.report(NAME, requester.correlation, restored)
        await wait_until_settled(store, container_id)

    # -- limits --------------------------------------------------------------------------------------------------------

    async def _apply_limits_forever(self) -> None:
        due_at = due_below_bytes = 0.0
        applied: object = None
        while True:
            while not self._kept:
                await log_grows(self._store.pump, self._store.pump.position, KEPT.name)
            await self._watch.next_reading()
            disks = await self._files.disks()
            shortage = [reason for disk in disks.values() for reason in limits.shortage_of(self._config, disk)]
            free_bytes = sum({disk.file_system: disk.free for disk in disks.values()}.values())
            if trio.current_time() >= due_at or (any(shortage) and free_bytes < due_below_bytes):
                expiry_ns = limits.next_expiry(self._kept, self._config, self._store.steady_clock.now_ns())
                inputs = (self._store.log.position, expiry_ns, shortage, self._store.claims.held_records)
                if inputs != applied:
                    is_done = await log_failure(partial(self._apply_limits, disks), "cannot apply the limits of undo")
                    applied = inputs if is_done else None
                due_at = trio.current_time() + CHECK_S
                due_below_bytes = free_bytes - SHRINK_BYTES

    async def _apply_limits(self, disks: limits.Disks) -> None:
        """Discard what is over a limit."""
        store = self._store
        if self._over_space(disks):
            await self._files.delete_leftovers()  # That may free enough.
            while discards := self._over_space(disks := await self._files.disks()):
                await self._discard_and_settle(discards, disks)
        await trio.lowlevel.checkpoint()  # Both halves look at every record.
        now_ns = store.steady_clock.now_ns()
        if expired := limits.over_time_or_number(store.claims.expirable(now_ns), self._config, now_ns):
            check = store.claims.guard_records(Deleter.UNDO_NUMBER, [discard.kept_id for discard in expired])
            with suppress(Rejected):  # One is needed again, which also makes the limits due again.
                await store.execute_in_batches(expired, CAUSE, check=check)

    async def _discard_and_settle(self, discards: Sequence[DiscardKept], before: limits.Disks) -> None:
        """Discard files, and wait until the file systems show their space. Otherwise more would go for nothing."""
        views = self._store.views
        sizes = limits.sizes_of(views.kept.listed(), views.images)
        freed_bytes: Counter[ObjectKind] = Counter()
        for discard in discards:
            freed_bytes[self._store.log.state(KEPT, discard.kept_id).removed.kind] += sizes.get(discard.kept_id, 0)
        await self._files.discard_files(discards)
        await trio.sleep(SETTLE_S)
        with trio.move_on_after(SETTLE_S_MAX):
            while self._over_space(now := await self._files.disks()):
                kinds = (kind for kind in now if freed_bytes[kind])
                if not any(is_space_pending(before[kind], now[kind], freed_bytes[kind]) for kind in kinds):
                    return
                await self._watch.next_reading()

    def _over_space(self, disks: limits.Disks) -> list[DiscardKept]:
        views = self._store.views
        records = self._store.claims.discardable(Deleter.UNDO_SPACE)
        return limits.over_any_space(records, limits.sizes_of(views.kept.listed(), views.images), self._config, disks)
