"""The container reactor: follows the state of every container, and executes the required effects.

Owns: passing effects (plan.py) to the modules that execute them, and following exits.

After each event of a container, its plan is computed again; effects in progress continue. Two actions depend on events
instead of states. Signals that do not end the container are sent when their event is seen, and lost after a crash. The
ports of a removed link are closed when its event is seen; after a crash, adopting the container closes them.
"""

from __future__ import annotations

from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import events as e
from engine.aggregates.container.decide import restarts_at_boot
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.shared_namespaces import by_dependency
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.values.ids import ContainerID
from engine.concurrency.bulkhead import Bulkhead, run_forever
from engine.concurrency.keyed_tasks import KeyedTasks, retry_until_done
from engine.operations.container.networking.sandbox import ContainerNetwork
from engine.operations.container.volume_mounts import VolumeMounts
from engine.operations.context import EngineContext, follow_log
from engine.reactors.container import plan as effects
from engine.reactors.container.checkpoint import save
from engine.reactors.container.copy_up import CopyUpHandler
from engine.reactors.container.network_connect import NetworkConnections
from engine.reactors.container.pause import PauseHandler
from engine.reactors.container.removal_delay import RemovalDelay
from engine.reactors.container.remove import RemoveHandler
from engine.reactors.container.shutdown import request_stop
from engine.reactors.container.start import StartHandler
from engine.reactors.container.stop import StopHandler
from engine.reactors.container.update import UpdateHandler

NAME = "lifecycle"
SURVIVORS_S = 12.0
"""A little more than the default stop timeout."""


class ContainerReactor:
    """Run inside the root nursery, after reconciliation."""

    def __init__(
        self,
        context: EngineContext,
        network: ContainerNetwork,
        mounts: VolumeMounts,
        starts: StartHandler,
        freezes: PauseHandler,
        ends: StopHandler,
    ) -> None:
        self._context = context
        self._starts = starts
        self._freezes = freezes
        self._ends = ends
        self._fills = CopyUpHandler(context, mounts)
        self._updates = UpdateHandler(context)
        self._connections = NetworkConnections(context, network)
        self._names = network.names
        self.removal_delay = RemovalDelay(context)
        self._removes = RemoveHandler(context, self.removal_delay)
        kept = context.config.live_restore
        self._survivors = [] if kept else [it for it in context.views.containers if it.alive and it.stop is None]
        self.booted = trio.Event()
        """Set when the starts that restart policies ask for at the engine's start have their outcomes."""

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Execute the effects that all states require now, then follow the log from `after`."""
        async with trio.open_nursery() as nursery:
            works = KeyedTasks(nursery)
            for state in self._context.views.containers:
                with Bulkhead(NAME).contain():
                    self._dispatch(works, state)
            run_forever(nursery, "starts at boot", self._start_at_boot)
            run_forever(nursery, "container exits", partial(self._ends.follow_exits, works))
            run_forever(nursery, "shortages of memory", partial(self._ends.follow_ooms, works))
            task_status.started()
            await follow_log(self._context, NAME, after, "container", handle=partial(self._follow, works))

    def _follow(self, works: KeyedTasks, recorded: Recorded) -> None:
        state = self._context.application.state(CONTAINER, recorded.key)
        if isinstance(recorded.event, e.ContainerKillRequested):
            self._signal(works, state, recorded)
        elif isinstance(recorded.event, e.ContainerRenamed):
            self._names.renamed(state)
        elif isinstance(recorded.event, e.ContainerUnlinked):
            works.begin(
                ("unlinked", recorded.position), partial(self._connections.unlinked, state, recorded.event.alias)
            )
        self._dispatch(works, state, recorded)

    async def _start_at_boot(self) -> None:
        """Apply restart policies at a start of the engine. Containers start after those on which they depend.
        Containers that the previous engine was about to stop must end first; others do not wait for them."""
        async with trio.open_nursery() as nursery:
            await self._stop_survivors()
            for state in self._context.views.containers:
                if state.shut_down:
                    nursery.start_soon(self._start_when_ended, state.container_id, name=f"end of {state.name}")
            waiting = [state for state in self._context.views.containers if state.status is Status.RESTARTING]
            due = [state for state in self._context.views.containers if _is_due(state)]
            for state in by_dependency(due):
                await self._start_surely(state.container_id)
            await self._starts.until_begun([state.container_id for state in (*due, *waiting)])
            self.booted.set()

    async def _stop_survivors(self) -> None:
        """SYS-08: without live-restore, no container outlives a killed engine. They end before others start, which may
        need their namespaces; but a slow one does not hold the others up."""
        context, config = self._context, self._context.config
        for state in self._survivors:
            if context.container(state.container_id).alive:
                await request_stop(context, state, config.default_stop_timeout_s)
        survivors, self._survivors = self._survivors, []
        with trio.move_on_after(SURVIVORS_S):
            for state in survivors:
                await context.pump.until(CONTAINER, state.container_id, lambda after: not after.shut_down)

    async def _start_when_ended(self, container_id: ContainerID) -> None:
        if _is_due(await self._context.pump.until(CONTAINER, container_id, lambda state: not state.shut_down)):
            await self._start_surely(container_id)

    async def _start_surely(self, container_id: ContainerID) -> None:
        """Repeats the start if the log cannot be written at the moment."""
        await retry_until_done(
            partial(self._starts.start_at_boot, container_id), f"container {container_id} is not started yet"
        )

    def _signal(self, works: KeyedTasks, state: ContainerState, recorded: Recorded) -> None:
        """Send a signal that is not part of the state, or a further one while an equal one is in progress."""
        event = recorded.event
        assert isinstance(event, e.ContainerKillRequested)
        equal = effects.Kill(container_id=state.container_id, run=state.run, signal=event.signal)
        if not event.ends or equal in works:
            works.begin(("signal", recorded.position), partial(self._ends.signal_once, recorded))

    def _dispatch(self, works: KeyedTasks, state: ContainerState, recorded: Recorded | None = None) -> None:
        correlation = recorded.cause.correlation if recorded is not None else "start-up"
        for effect in effects.plan(state):
            wanted = partial(self._is_wanted, effect)
            works.begin(effect, partial(self._perform, effect, correlation), wanted)

    def _is_wanted(self, effect: effects.Effect) -> bool:
        return effect in effects.plan(self._context.container(effect.container_id))

    async def _perform(self, effect: effects.Effect, correlation: str) -> None:
        match effect:
            case effects.Fill():
                await self._fills.fill(effect, correlation)
            case effects.Start():
                await self._freezes.over(effect.container_id)
                await self._starts.start(effect, correlation)
            case effects.StartAgain():
                await self._starts.start_again(effect)
            case effects.End():
                await self._ends.end(effect)
            case effects.Kill():
                await self._ends.kill(effect)
            case effects.Freeze():
                await self._freezes.freeze(effect, correlation)
            case effects.Thaw():
                await self._freezes.thaw(effect, correlation)
            case effects.Update():
                await self._updates.update(effect, correlation)
            case effects.Save():
                await save(self._context, effect, correlation)
            case effects.JoinNetwork():
                await self._connections.join(effect, correlation)
            case effects.LeaveNetwork():
                await self._connections.leave(effect, correlation)
            case effects.Remove():
                await self._removes.remove(effect, correlation)
            case _:
                raise AssertionError(f"no performer for {effect}")


def _is_due(state: ContainerState) -> bool:
    return state.status is Status.EXITED and restarts_at_boot(state)
