"""Pauses the containers that write to a volume or folder during the last step of a snapshot, to keep it consistent.

Each pause is recorded in the event log together with its snapshot. So if the snapshot is interrupted, even by a crash,
the log says which containers must be unpaused (reactors/volume/snapshots.py).
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER, SNAPSHOT, VOLUME
from engine.aggregates.container.commands import PauseContainer, UnpauseContainer
from engine.aggregates.container.events import ContainerUnpauseRequested
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.container.stop_advice import how_to_stop
from engine.aggregates.decider import Cause
from engine.aggregates.snapshot import CreateSnapshot, HoldSource, ReportSourceReleased, SnapshotState
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.volume.folders import Data, Folder, parse_data
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Reason, Rejected
from engine.planning.snapshot import failure_of_restore, writes_to

RELEASE_S = 10.0
"""How long a cancelled request still tries to unpause. After that, the reactor does it."""
PAUSES_MAX = 25
_PAUSE_INTERVAL_S = 0.01
_PAGE_EVENTS = 1024
_CHANGING = (Status.PAUSING, Status.UNPAUSING)

FindProblem = Callable[[], Awaitable[str]]
"""Returns why the data is not consistent as the paused containers have left it, or ""."""


class Freezer:
    """Pauses the containers that write to a volume or folder while a snapshot of it is completed.

    Snapshot requests take turns for this step. Otherwise one request could rely on a pause that another is about to
    end.
    """

    def __init__(self, store: StateStore, *, can_pause: bool) -> None:
        self._store = store
        self.can_pause = can_pause
        self._lock = trio.Lock()

    def check(self, sources: Iterable[Data]) -> None:
        """Raise Rejected if containers write to these volumes or folders, and this engine cannot pause them."""
        running = [writer for writer in self._writers(sources) if writer.alive]
        if running and not self.can_pause:
            advice = "; ".join(sorted(set(map(how_to_stop, running))))
            raise Rejected(Reason.NOT_IMPLEMENTED, f"an engine without cgroups cannot pause containers: {advice}")

    @asynccontextmanager
    async def frozen(
        self, snapshots: Sequence[CreateSnapshot], find_problem: FindProblem, cause: Cause
    ) -> AsyncIterator[None]:
        """Keep containers from writing to the volumes and folders of these snapshots during the block.

        Running containers with write access are paused, and unpaused afterwards. Other containers that use the data
        cannot start meanwhile. If `find_problem` rejects that moment, the containers go on briefly before the next try.

        Raises:
            Rejected: A container cannot be paused, somebody has unpaused it meanwhile, or no moment was suitable.
            DriverError: The log cannot be written, or a container cannot be unpaused.
        """
        store = self._store
        sources = [parse_data(snapshot.spec.source) for snapshot in snapshots]
        async with self._lock:
            for attempt in range(PAUSES_MAX):
                await wait_for_snapshots(store, sources)
                writers = await self._settled(partial(self._writers, sources))
                self.check(sources)
                held = await self._hold(snapshots, writers, cause)
                try:
                    await self._wait_for_pauses(snapshots)
                    if not (problem := await find_problem()):
                        yield
                        last_position = store.log.position
                        break
                finally:
                    with trio.move_on_after(RELEASE_S, shield=True):
                        await release_sources(store, [snapshot.reference for snapshot in snapshots], cause)
                await trio.sleep(attempt * _PAUSE_INTERVAL_S)
            else:
                raise Rejected(Reason.CONFLICT, problem)
        await self._check_undisturbed({writer.container_id for writer in writers}, held, last_position)

    @asynccontextmanager
    async def holding(
        self, restores: Sequence[CreateSnapshot], above: Sequence[ContainerState], cause: Cause
    ) -> AsyncIterator[None]:
        """Keep containers away from the volumes and folders that are about to be restored from snapshots.

        Containers that use them cannot start. The containers in `above`, which mount a parent directory of a restored
        folder, are paused.

        In the block, the caller requests the replacement of the files, or fails. Leaving the block does not lift the
        restrictions. In both cases, the snapshot reactor does that later.
        """
        async with self._lock if restores else nullcontext():
            await wait_for_snapshots(self._store, [restore.data for restore in restores], with_stuck=False)
            writers = await self._settled(lambda: [self._store.newest(container.container_id) for container in above])
            await self._hold(restores, writers, cause)
            await self._wait_for_pauses(restores)
            yield

    async def _hold(self, snapshots: Sequence[CreateSnapshot], writers: Sequence[ContainerState], cause: Cause) -> int:
        """Record the holds together with the pauses, and return that position in the log."""
        now_ns = self._store.clock.now_ns()
        paused = tuple(writer.container_id for writer in writers if writer.status is Status.RUNNING)
        held = await self._store.log.execute(
            *(HoldSource(reference=snapshot.reference, at=now_ns, paused=paused) for snapshot in snapshots),
            *(PauseContainer(container_id=container_id, at=now_ns) for container_id in paused),
            cause=cause,
        )
        return held.position

    async def _wait_for_pauses(self, snapshots: Sequence[CreateSnapshot]) -> None:
        store = self._store
        for container_id in store.log.newest(SNAPSHOT, snapshots[0].reference).paused if snapshots else ():
            state = await store.pump.outcome(CONTAINER, container_id, lambda now: now.status not in _CHANGING)
            if state.status is Status.RUNNING:
                raise Rejected(Reason.CONFLICT, f"cannot pause container {state.name}: {state.freeze_error}")

    def _writers(self, sources: Iterable[Data]) -> list[ContainerState]:
        return [user for data, user in users_of(self._store, sources) if writes_to(user, data, self._store.views)]

    async def _settled(self, find_writers: Callable[[], Iterable[ContainerState]]) -> list[ContainerState]:
        """Return the writers that have processes, once none is being started, paused, unpaused or killed.

        A restore keeps containers paused after it has given up the lock, so this also waits until it unpauses them.
        """
        store = self._store
        while True:
            writers = {writer.container_id: writer for writer in find_writers()}
            if busy := next(filter(_is_busy, writers.values()), None):
                await store.pump.outcome(CONTAINER, busy.container_id, lambda now: not _is_busy(now))
            elif other := next(
                (snapshot for snapshot in store.views.snapshots if writers.keys() & snapshot.paused), None
            ):
                await store.pump.outcome(SNAPSHOT, other.reference, lambda now: not now.paused)
            else:
                return [writer for writer in writers.values() if writer.alive]

    async def _check_undisturbed(self, writers: Collection[ContainerID], after: int, last: int) -> None:
        """Raise Rejected if one of the containers was unpaused between two positions of the log."""
        while writers and after < last:
            page = await trio.to_thread.run_sync(self._store.log.read, after, min(_PAGE_EVENTS, last - after))
            for recorded in page:
                if isinstance(recorded.event, ContainerUnpauseRequested) and recorded.key in writers:
                    name = self._store.container(recorded.key).name
                    raise Rejected(Reason.CONFLICT, f"container {name} was unpaused or stopped during the snapshot")
            after = page[-1].position


def _is_busy(state: ContainerState) -> bool:
    return state.starting or state.status in _CHANGING or (state.alive and state.status is Status.REMOVING)


async def wait_until_released(store: StateStore, container_id: ContainerID) -> None:
    """Wait until a container is not paused by a snapshot, nor being paused or unpaused.

    A snapshot unpauses its containers when it is done, even if somebody else wants them paused. So a caller that needs
    a pause of its own must call this first, and then decide on it with no `await` in between.
    """
    while True:
        if store.newest(container_id).status in _CHANGING:
            await store.pump.outcome(CONTAINER, container_id, lambda now: now.status not in _CHANGING)
        elif snapshot := next(
            (candidate for candidate in store.views.snapshots if container_id in candidate.paused), None
        ):
            await store.pump.outcome(SNAPSHOT, snapshot.reference, lambda now: not now.paused)
        else:
            return


async def wait_if_paused_by_snapshot(store: StateStore, container_id: ContainerID) -> None:
    """Wait until a snapshot's pause of a container is over, before a request that a paused container would refuse.

    The client did not ask for that pause, so it should not get an error because of it.
    """
    if store.newest(container_id).status in (Status.PAUSED, *_CHANGING):
        await wait_until_released(store, container_id)


async def wait_for_snapshots(store: StateStore, data: Collection[Data], *, with_stuck: bool = True) -> None:
    """Wait until no snapshot or restore needs exclusive access to any of these volumes or folders.

    A snapshot needs it during its last step, and a restore while it replaces the files.

    Raises:
        DriverError: A failed restore still blocks one of them. If `with_stuck` is False, such restores are ignored.
    """
    while (snapshot := store.views.snapshots.holding(data, with_stuck=with_stuck)) is not None:
        check_restored(snapshot)
        await store.pump.outcome(SNAPSHOT, snapshot.reference, lambda state: bool(state.error) or not state.held)


def check_restored(state: SnapshotState) -> None:
    """Raise DriverError if a restore has failed."""
    if state.error:
        raise DriverError("restore", ". ".join(failure_of_restore(state)), retriable=True)


def users_of(store: StateStore, sources: Iterable[Data]) -> list[tuple[Data, ContainerState]]:
    """Return a (volume or folder, container) pair for each container that uses one of `sources`.

    For a volume, every container that mounts it counts. For a host folder, only containers with write access count. The
    container states include changes that are not yet committed.
    """

    def user_ids(data: Data) -> Iterable[ContainerID]:
        if isinstance(data, Folder):
            return (state.container_id for state in store.views.containers if writes_to(state, data, store.views))
        return store.log.newest(VOLUME, data.name).references

    return [(data, store.newest(container_id)) for data in sources for container_id in sorted(user_ids(data))]


async def release_sources(store: StateStore, references: Sequence[str], cause: Cause) -> None:
    """Unpause the containers that snapshots have paused, and then record that. Idempotent.

    Raises:
        DriverError: The log cannot be written, or a container is still paused.
    """
    states = (store.log.newest(SNAPSHOT, reference) for reference in references)
    paused = sorted({container_id for state in states for container_id in state.paused})
    for container_id in paused:
        await store.pump.outcome(CONTAINER, container_id, lambda now: now.status is not Status.PAUSING)
    still_paused = [container_id for container_id in paused if store.newest(container_id).status is Status.PAUSED]
    now_ns = store.clock.now_ns()
    unpauses = [UnpauseContainer(container_id=container_id, at=now_ns) for container_id in still_paused]
    await store.log.execute(*unpauses, cause=cause)
    for container_id in paused:
        state = await store.pump.outcome(CONTAINER, container_id, lambda now: now.status is not Status.UNPAUSING)
        if state.status is Status.PAUSED:
            raise DriverError("unpause", f"cannot unpause container {state.name}: {state.freeze_error}", retriable=True)
    await store.log.execute(*(ReportSourceReleased(reference=name) for name in references), cause=cause)
