"""The status of a container in Docker's terms."""

from collections.abc import Collection, Sequence

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import depends_on
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.container.health import HealthStatus

_DOCKER_STATUS = {
    Status.CREATED: "created",
    Status.STARTING: "created",
    Status.STARTING_AGAIN: "exited",
    Status.RUNNING: "running",
    Status.PAUSING: "running",
    Status.PAUSED: "paused",
    Status.UNPAUSING: "paused",
    Status.RESTARTING: "restarting",
    Status.EXITED: "exited",
    Status.REMOVING: "removing",
}


def status_of(state: ContainerState) -> str:
    """Return Docker's status: created, running, paused, restarting, removing, exited."""
    if state.status is Status.REMOVING and state.alive:
        return "running"  # running takes precedence over removing (moby daemon/container/state.go)
    if state.status is Status.STARTING_AGAIN and (state.restart_count or state.by_policy):
        # A start by the restart policy counts as restarting, so that clients do not take the container for ended
        return "restarting"
    return _DOCKER_STATUS.get(state.status, "dead")


def health_of(state: ContainerState) -> HealthStatus:
    """Return Docker's health status, which is `unhealthy` whenever a container's health check has stopped running.

    Compose relies on this to give up on a dependency that keeps crashing. `state.health` has only what the probes have
    found. Source: moby daemon/container/health.go, `CloseMonitorChannel`.
    """
    if state.health.status is HealthStatus.NONE or status_of(state) == "running":
        return state.health.status
    return HealthStatus.UNHEALTHY


def counts_as_running(state: ContainerState) -> bool:
    """Return `State.Running`, which is also true while the container is paused or waits for its restart."""
    return status_of(state) in ("running", "paused", "restarting")


def is_stopped(state: ContainerState) -> bool:
    """Return whether the container has no process, and is not about to get one."""
    return not (state.alive or state.starting or state.status is Status.RESTARTING)


def has_completed(state: ContainerState) -> bool:
    """Return whether the container's program has ended by itself and without an error, and is not started again."""
    return is_stopped(state) and state.has_been_started and state.exit_code == 0 and not state.was_interrupted


def awaited_jobs(containers: Sequence[ContainerState], by: Collection[str] | None = None) -> set[str]:
    """Return the services of a project whose completion the running ones await, also through other such jobs.

    `by` names other services to begin with.
    """
    awaiting = {state.service for state in containers if not is_stopped(state)} if by is None else set(by)
    jobs: set[str] = set()
    while awaiting:
        needs = (depends_on(state.config.labels) for state in containers if state.service in awaiting)
        awaiting = {name for found in needs for name, need in found.items() if need is Need.COMPLETED} - jobs
        jobs |= awaiting
    return jobs
