"""The rules for what the engine does to a container on its own initiative, without a user's request.

The engine starts containers at boot, delays starts until dependencies are ready, restarts unhealthy containers, and
enforces limits. Each command names the run of the container that it is about, and produces no events if the container
has been started again since, or if the action no longer applies.
"""

from typing import assert_never

from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.lifecycle import ALIVE, Status
from engine.aggregates.container.reports import thawed
from engine.aggregates.container.restart import STEADY_HEALTH_NS
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Event
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.container.signals import SIGKILL

AutomaticCommand = (
    c.ScheduleStartAtBoot
    | c.DeferStart
    | c.RestartUnhealthy
    | c.DeferUnhealthyRestart
    | c.ReportNetworkLost
    | c.KillOversized
    | c.StopTimedOut
)


def decide_automatic(state: ContainerState, command: AutomaticCommand) -> tuple[Event, ...]:
    """Return the events for an action that the engine takes by itself, such as restarting an unhealthy container.

    Returns no events if the action no longer applies, for example because the container was restarted meanwhile.
    """
    if command.run != state.run:
        return ()
    match command:
        case c.ScheduleStartAtBoot():
            scheduled = e.ContainerRestartScheduled(due_at=command.at, delay_ms=0, restart_count=0, at_boot=True)
            return (scheduled,) if state.status is Status.EXITED else ()
        case c.DeferStart():
            deferred = e.ContainerStartDeferred(dependencies=command.dependencies, deadline=command.deadline)
            return (deferred,) if state.status is Status.RESTARTING else ()
        case c.RestartUnhealthy():
            stop = e.ContainerStopRequested(
                at=command.at,
                signal=command.signal,
                deadline=command.deadline,
                restart=True,
                unhealthy_restart=earlier_unhealthy_restarts(state) + 1,
            )
            return (stop,) if is_left_unhealthy(state) else ()
        case c.DeferUnhealthyRestart():
            postponed = e.ContainerUnhealthyRestartDeferred(dependencies=command.dependencies, due_at=command.due_at)
            return (postponed,) if is_left_unhealthy(state) else ()
        case c.ReportNetworkLost():
            return (e.ContainerNetworkLost(at=command.at),) if can_lose_network(state) else ()
        case c.StopTimedOut():
            return _stop_timed_out(state, command)
        case c.KillOversized():
            # `by_user` keeps the restart policy from starting a container that would be killed again.
            kill = e.ContainerKillRequested(at=command.at, signal=SIGKILL, ends=True, by_user=True)
            kill = replace(kill, used_bytes=command.used_bytes, cgroups_max=command.cgroups_max)
            return (kill, *thawed(state, command.at)) if state.status in ALIVE and not state.kill_signal else ()
        case _:
            assert_never(command)


def _stop_timed_out(state: ContainerState, command: c.StopTimedOut) -> tuple[Event, ...]:
    ends_in_time = state.kill_signal or (state.stop is not None and 0 < state.stop.deadline <= command.deadline)
    if state.status not in ALIVE or state.has_timed_out or ends_in_time:
        return ()
    stop = e.ContainerStopRequested(at=command.at, signal=command.signal, deadline=command.deadline, timed_out=True)
    return (stop, *thawed(state, command.at))


def can_lose_network(state: ContainerState) -> bool:
    """Return whether a running container still shares the network of another one (`--network container:OTHER`).

    The result is false once the engine has recorded that this network was lost because OTHER exited. It is also
    false if OTHER uses the host's network.
    """
    return state.shared_network is not None and state.status in ALIVE and not state.network_lost_at


def is_left_unhealthy(state: ContainerState) -> bool:
    """Return whether a running container is failing, so that the engine may restart it.

    A container is failing if it is unhealthy, or if it has lost the network that it shared with another container. The
    result is false while the container is paused, or is being stopped or checkpointed.
    """
    is_ending = state.stop is not None or state.kill_signal != 0 or state.manually_stopped
    is_undisturbed = state.status is Status.RUNNING and not is_ending and state.checkpointing is None
    return is_undisturbed and (state.health.status is HealthStatus.UNHEALTHY or state.network_lost_at > 0)


def failing_since(state: ContainerState) -> int:
    """Return the time (ns) since which a container has been failing.

    If the container has lost the network that it shared with another container, this is the time of that loss.
    Otherwise it is the time at which the container became unhealthy. The result is meaningful only if
    `is_left_unhealthy(state)` is true.
    """
    return state.network_lost_at or state.health_since


def earlier_unhealthy_restarts(state: ContainerState) -> int:
    """Return how many times in a row the engine has restarted a container that was unhealthy or lost its network.

    The count is 0 again if the current run lasted ten minutes (`STEADY_HEALTH_NS`) before it began to fail.
    """
    return 0 if failing_since(state) - state.started_at >= STEADY_HEALTH_NS else state.unhealthy_restarts
