"""Decides whether and when to restart a container that is unhealthy or has lost its network. Pure."""

import msgspec

from engine.aggregates.container.automatic import earlier_unhealthy_restarts, failing_since, is_left_unhealthy
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.restart import has_policy, unhealthy_delay_ns
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import is_one_off
from engine.aggregates.values.container.config import HealthConfig
from engine.aggregates.values.container.dependencies import ON_UNHEALTHY_LABEL, Dependency, Need, Readiness
from engine.aggregates.values.container.health import DEFAULT_INTERVAL_NS, DEFAULT_TIMEOUT_NS, HealthStatus
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.planning.container.start_order import DependencyGraph


class RestartPlan(msgspec.Struct, frozen=True, kw_only=True):
    """When to restart an unhealthy container.

    Attributes:
        blockers: The dependencies that are failing too. While there are any, the container is not restarted.
        due_at: The time of the restart, in ns; 0 while there are blockers.
        delay_ns: The whole delay that ends at `due_at`.
    """

    blockers: tuple[Dependency, ...] = ()
    due_at: int = 0
    delay_ns: int = 0


def needs_restart(state: ContainerState, default: str) -> bool:
    """Return whether a container is unhealthy and is to be restarted for it.

    Args:
        state: The container.
        default: `on-unhealthy` of daemon.json, which applies to containers with a restart policy.
    """
    labels = state.config.labels or {}
    if not is_left_unhealthy(state) or TASK_LABEL in labels or is_one_off(labels):
        return False
    return labels.get(ON_UNHEALTHY_LABEL, default if has_policy(state.host.restart_policy) else "none") == "restart"


def plan_restart(state: ContainerState, graph: DependencyGraph) -> RestartPlan:
    """Plan when to restart an unhealthy container, or name the failing dependencies that block the restart.

    Call it only if `needs_restart` is true for the container.
    """
    declared = graph.dependencies(state)
    required = (dependency for dependency in declared if dependency.need is Need.RUNNING)
    if missing := tuple(dependency for dependency in required if dependency.readiness is Readiness.MISSING):
        return RestartPlan(blockers=missing)  # The container would be stopped, and could not start again.
    dependencies = [
        (dependency, graph.states[dependency.container_id])
        for dependency in declared
        if dependency.readiness not in (Readiness.MISSING, Readiness.CIRCULAR) and dependency.need is not Need.COMPLETED
    ]
    if blockers := tuple(dependency for dependency, target in dependencies if _is_in_trouble(dependency, target)):
        return RestartPlan(blockers=blockers)
    delay_ns = unhealthy_delay_ns(earlier_unhealthy_restarts(state))
    due_at = failing_since(state) + delay_ns
    recoveries = (max(target.health_since, target.recovered_at) for _, target in dependencies if target.alive)
    recovered_at = max(recoveries, default=0)
    if recovered_at > state.health_since and not state.network_lost_at:
        # The container may have been unhealthy only because of its dependency, so one more probe decides.
        check = state.config.healthcheck or HealthConfig()
        probe_ns = (check.interval or DEFAULT_INTERVAL_NS) + (check.timeout or DEFAULT_TIMEOUT_NS)
        if recovered_at + probe_ns > due_at:
            return RestartPlan(due_at=recovered_at + probe_ns, delay_ns=probe_ns)
    return RestartPlan(due_at=due_at, delay_ns=delay_ns)


def _is_in_trouble(dependency: Dependency, target: ContainerState) -> bool:
    if dependency.readiness is Readiness.STOPPED:
        return dependency.need is not Need.STARTED  # One that only had to start may be a job, or hold volumes.
    if target.network_lost_at:
        return True
    is_paused = target.status in (Status.PAUSING, Status.PAUSED, Status.UNPAUSING)  # Then it is not probed.
    is_ailing = is_paused or target.health.status in (HealthStatus.STARTING, HealthStatus.UNHEALTHY)
    # A failed probe counts too: the container may need fewer of them to become unhealthy than its dependency does.
    return dependency.readiness is Readiness.PENDING or is_ailing or target.health.failing_streak > 0
