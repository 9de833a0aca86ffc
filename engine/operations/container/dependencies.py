"""Waits for the conditions of Compose's `depends_on` before an undo or a rollback starts a container."""

from functools import partial

import trio

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import SERVICE_LABEL, depends_on
from engine.aggregates.values.container.dependencies import Dependency, Need, Readiness
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import until_first
from engine.planning.container.start_order import DependencyGraph


class DependencyWait:
    """Waits for dependencies on behalf of one undo or rollback, and keeps a deadline for each of them.

    Args:
        timeout_s: The time that each dependency gets, however many containers need it. With 0, nothing is checked.
    """

    def __init__(self, store: StateStore, timeout_s: int) -> None:
        self._store = store
        self._timeout_s = timeout_s
        self._graph = DependencyGraph(())
        self._deadlines: dict[tuple[ContainerID, Need], float] = {}

    async def wait(self, state: ContainerState) -> str:
        """Wait until a container's `depends_on` conditions are met, have failed, or have timed out.

        Only `service_healthy` and `service_completed_successfully` are checked, and with a timeout of 0 nothing is.
        The wait also ends, without an error, if somebody else starts or removes the container.

        Returns:
            Why a condition is not met, such as "it needs db, which is unhealthy"; "" if all are.
        """
        store = self._store
        if not self._timeout_s or not depends_on(state.config.labels):
            return ""
        while (now := store.container(state.container_id)).run == state.run and now.status is state.status:
            pending, failure = self._check(now)
            if pending is None:
                return failure
            deadline = self._deadlines.setdefault(
                (pending.container_id, pending.need), trio.current_time() + self._timeout_s
            )
            if trio.current_time() >= deadline:
                problem = "is not healthy" if pending.need is Need.HEALTHY else "has not completed"
                return _unmet(pending, f"{problem} after {self._timeout_s} seconds (dependency-timeout)")
            with trio.move_on_at(deadline):
                watched = (now, store.container(pending.container_id))
                await until_first(*(partial(store.until_container_changes, container) for container in watched))
        return ""

    def _check(self, state: ContainerState) -> tuple[Dependency | None, str]:
        """Look at the conditions `service_healthy` and `service_completed_successfully` of a container.

        Returns:
            A dependency to wait for, or None; and why a condition has failed, or "". The dependencies of a completed
            job are waited for too, but only those that the container itself declares can fail.
        """
        graph = self._graph
        graph.update(self._store.views.containers)
        services = depends_on(state.config.labels)
        pending = None
        failure = ""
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
                failure = _unmet(dependency, problem)
        return pending, failure


def _unmet(dependency: Dependency, problem: str) -> str:
    return f"it needs {dependency.name}, which {problem}"
