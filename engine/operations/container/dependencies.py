"""Waits for the conditions of Compose's `depends_on` before an undo or a rollback starts a container."""

from __future__ import annotations

from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import SERVICE_LABEL, depends_on
from engine.aggregates.values.container.dependencies import Dependency, Need, Readiness
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import ContainerID
from engine.concurrency.waiting import until_first
from engine.errors import Reason, Rejected
from engine.operations.context import EngineContext
from engine.planning.container.start_order import DependencyGraph


class DependencyWait:
    """The waits of one command. Unlike a restart policy it can report a failure, so it does not start anyway.

    Args:
        timeout_s: The time that each dependency gets, however many containers need it. With 0, nothing is checked.
    """

    def __init__(self, context: EngineContext, timeout_s: int) -> None:
        self._context = context
        self._timeout_s = timeout_s
        self._graph = DependencyGraph(())
        self._deadlines: dict[tuple[ContainerID, Need], float] = {}

    async def until_ready(self, state: ContainerState) -> None:
        """Return when a container's conditions are met, or when somebody else has started or removed it.

        Raises:
            Rejected: CONFLICT if a dependency has failed, or has used up its time.
        """
        context = self._context
        if not self._timeout_s or not depends_on(state.config.labels):
            return
        while (now := context.container(state.container_id)).run == state.run and now.status is state.status:
            if (pending := self._pending(now)) is None:
                return
            deadline = self._deadlines.setdefault(
                (pending.container_id, pending.need), trio.current_time() + self._timeout_s
            )
            if trio.current_time() >= deadline:
                problem = "is not healthy" if pending.need is Need.HEALTHY else "has not completed"
                raise _unmet(pending, f"{problem} after {self._timeout_s} seconds (dependency-timeout)")
            with trio.move_on_at(deadline):
                watched = (now, context.container(pending.container_id))
                await until_first(*(partial(until_changed, context, each) for each in watched))

    def _pending(self, state: ContainerState) -> Dependency | None:
        """Return a condition that may still be met. Those of a completed job count only while they may."""
        graph = self._graph
        graph.update(self._context.views.containers)
        services = depends_on(state.config.labels)
        pending = None
        for dependency in graph.dependencies(state):
            is_unmet = dependency.readiness in (Readiness.PENDING, Readiness.STOPPED)
            if not is_unmet or dependency.need not in (Need.HEALTHY, Need.COMPLETED):
                continue
            other = graph.states[dependency.container_id]
            if dependency.readiness is Readiness.STOPPED:
                problem = "is not running" if dependency.need is Need.HEALTHY else "has not completed successfully"
            elif dependency.need is Need.HEALTHY and other.alive and other.health.status is HealthStatus.UNHEALTHY:
                problem = "is unhealthy"
            else:
                pending = dependency
                continue
            if (other.config.labels or {}).get(SERVICE_LABEL) in services:
                raise _unmet(dependency, problem)
        return pending


async def until_changed(context: EngineContext, state: ContainerState) -> None:
    """Wait until a container has another state than this one."""
    await context.pump.until(CONTAINER, state.container_id, lambda now: now != state)


def _unmet(dependency: Dependency, problem: str) -> Rejected:
    return Rejected(Reason.CONFLICT, f"it needs {dependency.name}, which {problem}")
