"""The container reactor watches the state of every container, and performs the actions that it calls for.

After each event of a container, plan.py computes the necessary actions (effects), and this module passes them to their
handlers. Effects already in progress continue. The reactor also starts the tasks that record exits.

Some actions are triggered by an event instead of a state. A `docker kill` signal other than SIGKILL is sent when its
event is seen, and is lost in a crash. The ports of a removed `--link` are closed when its event is seen, or after a
crash when the next engine takes over the container. The event of a rename updates the container's DNS names.
"""

from functools import partial

import msgspec
import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import events as e
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.values.ids import ContainerID
from engine.config.daemon import DaemonConfig
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.bulkhead import Bulkhead, run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.planning.container.start_order import has_dependencies
from engine.reactors.container import plan as effects
from engine.reactors.container.checkpoint import CheckpointHandler
from engine.reactors.container.exits import ExitRecorder
from engine.reactors.container.files.copy_up import CopyUpHandler
from engine.reactors.container.networking.connect import NetworkConnections
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.container.pause import PauseHandler
from engine.reactors.container.policy_starts import PolicyStarts, is_due_at_boot
from engine.reactors.container.remove import RemoveHandler
from engine.reactors.container.shutdown import SURVIVORS, request_shutdown_stop
from engine.reactors.container.start import StartHandler
from engine.reactors.container.stop import StopHandler
from engine.reactors.container.update import UpdateHandler

NAME = "lifecycle"
SURVIVORS_S = 12.0
"""A little more than the default stop timeout."""


class EffectHandlers(msgspec.Struct, frozen=True, kw_only=True):
    """The handlers that carry out actions on containers: one to start them, one to stop them, and so on."""

    copy_up: CopyUpHandler
    start: StartHandler
    policy_starts: PolicyStarts
    stop: StopHandler
    pause: PauseHandler
    update: UpdateHandler
    checkpoint: CheckpointHandler
    connections: NetworkConnections
    remove: RemoveHandler


class ContainerReactor:
    """Watches container states, and calls the handler for each action that is due, such as a start or a kill.

    It runs after the engine's start-up recovery has finished.
    """

    def __init__(
        self,
        store: StateStore,
        config: DaemonConfig,
        handlers: EffectHandlers,
        network: ContainerNetwork,
        exits: ExitRecorder,
    ) -> None:
        self._store = store
        self._config = config
        self._handlers = handlers
        self._network = network
        self._exits = exits
        running = [state for state in store.views.containers if state.alive and state.stop is None]
        self._survivors = [] if config.live_restore else running
        self.booted = trio.Event()
        """Set when the starts that restart policies ask for at the engine's start have their outcomes."""

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Perform the pending actions of all containers, then handle their events after log position `after`."""
        due = (state for state in self._store.views.containers if state.shut_down or is_due_at_boot(state))
        self._handlers.policy_starts.expect((*due, *self._survivors))
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            for state in self._store.views.containers:
                with Bulkhead(NAME).contain():
                    self._dispatch(tasks, state)
            run_forever(nursery, "starts at boot", self._start_at_boot)
            run_forever(nursery, "container exits", partial(self._exits.follow_exits, tasks))
            run_forever(nursery, "shortages of memory", partial(self._exits.follow_ooms, tasks))
            task_status.started()
            await follow_log(self._store, NAME, after, "container", handle=partial(self._follow, tasks))

    def _follow(self, tasks: KeyedTasks, recorded: Recorded) -> None:
        state = self._store.log.state(CONTAINER, recorded.key)
        if isinstance(recorded.event, e.ContainerKillRequested):
            self._signal(tasks, state, recorded)
        elif isinstance(recorded.event, e.ContainerRenamed):
            self._network.names.renamed(state)
        elif isinstance(recorded.event, e.ContainerUnlinked):
            tasks.start(
                ("unlinked", recorded.position),
                partial(self._network.legacy_links.unlinked, state, recorded.event.alias),
            )
        self._dispatch(tasks, state, recorded)

    async def _start_at_boot(self) -> None:
        """Apply restart policies at a start of the engine.

        Containers without dependencies come first. Those that the previous engine was about to stop must end before
        they start again; only their dependents wait for that.
        """
        starts = self._handlers.policy_starts
        async with trio.open_nursery() as nursery:
            await self._stop_survivors()
            restarting = [state for state in self._store.views.containers if state.status is Status.RESTARTING]
            expected = sorted(starts.expected, key=has_dependencies)
            for state in expected:
                if state.shut_down:
                    nursery.start_soon(self._start_when_ended, state.container_id, name=f"end of {state.name}")
                else:
                    await starts.start_at_boot(state.container_id)
            await starts.wait_for_starts((*expected, *restarting))
            self.booted.set()

    async def _stop_survivors(self) -> None:
        """Stop the containers that outlived a killed engine although live-restore is off.

        They end before others start, which may need their namespaces; but a slow one does not hold the others up.
        """
        store = self._store
        for state in self._survivors:
            if store.container(state.container_id).alive:
                await request_shutdown_stop(store, state, self._config.default_stop_timeout_s, SURVIVORS)
        survivors, self._survivors = self._survivors, []
        with trio.move_on_after(SURVIVORS_S):
            for state in survivors:
                await store.pump.until(CONTAINER, state.container_id, lambda after: not after.shut_down)

    async def _start_when_ended(self, container_id: ContainerID) -> None:
        await self._store.pump.until(CONTAINER, container_id, lambda state: not state.shut_down)
        await self._handlers.policy_starts.start_at_boot(container_id)

    def _signal(self, tasks: KeyedTasks, state: ContainerState, recorded: Recorded) -> None:
        """Send a signal that is not part of the state, or a further one while an equal one is in progress."""
        event = recorded.event
        assert isinstance(event, e.ContainerKillRequested)
        same_kill = effects.Kill(container_id=state.container_id, run=state.run, signal=event.signal)
        if not event.ends or same_kill in tasks:
            tasks.start(("signal", recorded.position), partial(self._handlers.stop.signal_once, recorded))

    def _dispatch(self, tasks: KeyedTasks, state: ContainerState, recorded: Recorded | None = None) -> None:
        correlation = recorded.cause.correlation if recorded is not None else "start-up"
        for effect in effects.plan(state):
            is_planned = partial(self._is_planned, effect)
            with self._store.working_on(CONTAINER.stream(state.container_id)):
                tasks.start(effect, partial(self._perform, effect, correlation), is_planned)

    def _is_planned(self, effect: effects.Effect) -> bool:
        return effect in effects.plan(self._store.container(effect.container_id))

    async def _perform(self, effect: effects.Effect, correlation: str) -> None:
        match effect:
            case effects.CopyUp():
                await self._handlers.copy_up.copy_up(effect, correlation)
            case effects.Start():
                await self._handlers.pause.wait_until_idle(effect.container_id)
                await self._handlers.start.start(effect, correlation)
            case effects.Restart():
                await self._handlers.policy_starts.restart(effect)
            case effects.Stop():
                await self._handlers.stop.stop(effect)
            case effects.Kill():
                await self._handlers.stop.kill(effect)
            case effects.Freeze():
                await self._handlers.pause.freeze(effect, correlation)
            case effects.Thaw():
                await self._handlers.pause.thaw(effect, correlation)
            case effects.Update():
                await self._handlers.update.update(effect, correlation)
            case effects.SaveCheckpoint():
                await self._handlers.checkpoint.save(effect, correlation)
            case effects.JoinNetwork():
                await self._handlers.connections.join(effect, correlation)
            case effects.LeaveNetwork():
                await self._handlers.connections.leave(effect, correlation)
            case effects.Remove():
                await self._handlers.remove.remove(effect, correlation)
            case _:
                raise AssertionError(f"no performer for {effect}")
