"""Starts containers by their restart policies: after an exit, after a failed start, and when the engine starts.

Such a start waits for the restart delay, and then for the containers it depends on (planning/container/start_order.py).
Meanwhile the recorded status is RESTARTING, so the next engine continues after a crash. The timeout for dependencies
then begins again, because the host may have been down.
"""

import logging
from collections.abc import Iterable, Sequence
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container.decide import restarts_at_boot
from engine.aggregates.container.lifecycle import STARTABLE, Status
from engine.aggregates.container.restart import wait_ns
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.dependencies import Dependency, Need, Readiness
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.concurrency.keyed_tasks import retry_until_done
from engine.lib.concurrency.waiting import until_first
from engine.lib.errors import Rejected
from engine.planning.container.start_order import DependencyGraph, awaited, for_the_record, has_dependencies
from engine.reactors.container import plan as effects
from engine.reactors.container.start_stop import record_refused_start, request_start
from engine.reactors.settings import LiveSettings

logger = logging.getLogger("ishmael.lifecycle")
DUE_SOON_NS = SECOND_NS


class PolicyStarts:
    """Performs the `Restart` effect, and the starts by restart policies when the engine starts."""

    def __init__(self, store: StateStore, settings: LiveSettings) -> None:
        self._store = store
        self._settings = settings
        self._upcoming: dict[ContainerID, trio.Event] = {}
        """The containers for which `start_at_boot` is yet to be called, each with an event that is set afterwards."""
        self._dependency_graph = DependencyGraph((), self._upcoming)

    def expect(self, states: Iterable[ContainerState]) -> None:
        """Note the containers for which `start_at_boot` is going to be called.

        Until that call, containers that depend on them wait, instead of treating them as stopped for good or as ready.
        """
        self._upcoming.clear()
        self._upcoming.update((state.container_id, trio.Event()) for state in states)

    @property
    def expected(self) -> list[ContainerState]:
        """The containers that were passed to `expect`, and that `start_at_boot` has not handled yet."""
        return [self._store.container(container_id) for container_id in self._upcoming]

    def is_expected(self, container_id: ContainerID) -> bool:
        return container_id in self._upcoming

    async def start_at_boot(self, container_id: ContainerID) -> None:
        """Start a container if its policy requires it after a start of the engine. Does not wait for dependencies."""
        await self._wait_until_allowed()
        await retry_until_done(partial(self._start_at_boot, container_id), f"{container_id} is not started yet")
        if (handled := self._upcoming.pop(container_id, None)) is not None:
            handled.set()

    async def _start_at_boot(self, container_id: ContainerID) -> None:
        state = self._store.newest(container_id)
        if not is_due_at_boot(state):
            return
        now_ns = self._store.clock.now_ns()
        if has_dependencies(state):
            schedule = c.ScheduleStartAtBoot(container_id=container_id, run=state.run, at=now_ns)
            await self._store.log.execute(schedule, cause=_cause(state))
        else:
            await self._request_start(state, c.StartContainer(container_id=container_id, at=now_ns, at_boot=True))

    async def wait_for_starts(self, states: Iterable[ContainerState]) -> None:
        """Wait until the imminent starts of these containers have succeeded or failed.

        A start is imminent if it is in progress or due within a second. This does not wait for the retry of a failed
        start, or for containers that are waiting for a dependency.
        """
        store = self._store
        now_ns = store.clock.now_ns()

        def has_outcome(state: ContainerState) -> bool:
            is_soon = wait_ns(state.restart_due_at, state.restart_delay_ms, now_ns) <= DUE_SOON_NS
            is_first_attempt = state.status is Status.RESTARTING and state.failed_run != state.run
            return not state.starting and not (is_first_attempt and is_soon)

        for state in self._graph().in_start_order(states):
            await trio.lowlevel.checkpoint()
            current = store.container(state.container_id)
            if not _pending(current, self._dependencies(current)):
                await store.pump.until(CONTAINER, state.container_id, has_outcome)

    async def restart(self, effect: effects.Restart) -> None:
        """Wait until the start is due and its dependencies are ready, and request it unless it was cancelled."""
        await self._wait_until_allowed()
        store = self._store
        delay_ms = store.container(effect.container_id).restart_delay_ms
        # With trio's clock, because the host's clock may be changed in the meantime. Rounded up, as it is a float.
        await trio.sleep((wait_ns(effect.due_at, delay_ms, store.clock.now_ns()) + 1) / 1e9)
        dependencies = await self._wait_for_dependencies(effect)
        state = store.newest(effect.container_id)
        if effect in effects.plan(state):
            start = c.StartContainer(
                container_id=state.container_id, at=store.clock.now_ns(), dependencies=for_the_record(dependencies)
            )
            await self._request_start(state, start)

    async def _wait_until_allowed(self) -> None:
        if not self._settings.applies_restart_policies:
            await trio.sleep_forever()  # The next engine finds the start still due.

    async def _wait_for_dependencies(self, effect: effects.Restart) -> tuple[Dependency, ...]:
        """Return the dependencies when nothing is left to wait for, or nothing if the start was cancelled."""
        store = self._store
        timeout_s = self._settings.config.dependency_timeout_s
        deadline = trio.current_time() + timeout_s
        deadline_ns = store.clock.now_ns() + timeout_s * SECOND_NS
        recorded: set[Dependency] = set()
        while effect in effects.plan(state := store.container(effect.container_id)) and state.by_policy:
            is_overdue = trio.current_time() >= deadline
            dependencies = self._dependencies(state)
            pending = _pending(state, dependencies, is_overdue=is_overdue)
            if not pending:
                return dependencies
            if not recorded.issuperset(pending):
                recorded.update(pending)
                defer = c.DeferStart(
                    container_id=state.container_id,
                    run=state.run,
                    dependencies=for_the_record(pending),
                    deadline=deadline_ns,
                )
                await store.log.execute(defer, cause=_cause(state))
                continue
            with trio.CancelScope() if is_overdue else trio.move_on_at(deadline):
                # All have to be ready. Replicas tend to be in their order, so the last one causes the fewest wake-ups.
                await self._until_either_changes(state, store.container(pending[-1].container_id))
        return ()

    async def _until_either_changes(self, state: ContainerState, dependency: ContainerState) -> None:
        handled = self._upcoming.get(dependency.container_id)
        until_changes = self._store.until_container_changes
        dependency_changed = partial(until_changes, dependency) if handled is None else handled.wait
        await until_first(partial(until_changes, state), dependency_changed)

    def _graph(self) -> DependencyGraph:
        self._dependency_graph.update(self._store.views.containers)
        return self._dependency_graph

    def _dependencies(self, state: ContainerState) -> tuple[Dependency, ...]:
        return self._graph().dependencies(state) if has_dependencies(state) else ()

    async def _request_start(self, state: ContainerState, start: c.StartContainer) -> None:
        store = self._store
        try:
            await request_start(store, self._settings.host.ephemeral, state, _cause(state), start)
        except Rejected as error:
            newest = store.newest(state.container_id)
            if newest.status is not state.status or newest.status not in STARTABLE:
                return  # another request has started, stopped or removed it in the meantime
            logger.warning("container %s could not be restarted: %s", state.container_id, error.message)
            await record_refused_start(store, state.container_id, error, _cause(state), start)


def _pending(
    state: ContainerState, dependencies: Sequence[Dependency], *, is_overdue: bool = False
) -> Sequence[Dependency]:
    """Return what a start waits for.

    A container that the engine has stopped for its lost network also waits for an owner that has stopped again
    meanwhile. Its start would fail for good otherwise.
    """
    if state.network_lost_at and state.unhealthy_restarts:
        owners = (dependency for dependency in dependencies if dependency.need is Need.RUNNING)
        if stopped := [owner for owner in owners if owner.readiness is Readiness.STOPPED]:
            return stopped
    return awaited(dependencies, is_overdue=is_overdue)


def is_due_at_boot(state: ContainerState) -> bool:
    return state.status is Status.EXITED and restarts_at_boot(state)


def _cause(state: ContainerState) -> Cause:
    return Cause(actor="reactor:restart", correlation=f"restart:{state.container_id}:{state.run}")
