"""Rules for the engine's own starts and restarts. They read the labels themselves, without the engine's planners."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import events as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.container.health import HealthStatus
from engine.lib.clock import SECOND_NS

States = Mapping[str, ContainerState]
CONDITIONS = {Need.HEALTHY: "service_healthy", Need.COMPLETED: "service_completed_successfully"}


def decisions(events: Sequence[Recorded]) -> list[str]:
    """Check all decisions in a log."""
    return [*_order(events), *_retries(events), *_unhealthy_restarts(events)]


def _fold(events: Iterable[Recorded]) -> Iterator[tuple[Recorded, ContainerState, States]]:
    """Yield each event of a container, with its state before, and the existing containers afterwards."""
    states: dict[str, ContainerState] = {}
    for recorded in events:
        if recorded.kind == "container":
            before = states.pop(recorded.key, None) or CONTAINER.initial(recorded.key)
            if not isinstance(recorded.event, c.ContainerRemoved):
                states[recorded.key] = CONTAINER.evolve(before, recorded.event)
            yield recorded, before, states


def _label(state: ContainerState, name: str) -> str:
    return (state.config.labels or {}).get(f"com.docker.compose.{name}", "")


def _declared(state: ContainerState, states: States) -> Iterator[tuple[str, str]]:
    """Yield the id and the condition of each direct dependency."""
    if state.host.network_mode.startswith("container:"):
        yield state.host.network_mode.partition(":")[2], "service_started"
    for entry in filter(None, _label(state, "depends_on").split(",")):
        service, condition, *_ = entry.split(":")
        for key, other in states.items():
            if (_label(other, "project"), _label(other, "service")) == (_label(state, "project"), service):
                yield key, condition


def _dependencies(state: ContainerState, states: States) -> set[tuple[str, str]]:
    """Return the direct dependencies that exist and are not part of a circle."""

    def leads_back(key: str, seen: set[str]) -> bool:
        seen.add(key)
        further = (other for other, _ in _declared(states[key], states) if other in states and other not in seen)
        return key == state.container_id or any(leads_back(other, seen) for other in further)

    return {pair for pair in _declared(state, states) if pair[0] in states and not leads_back(pair[0], set())}


def _is_pending(state: ContainerState, condition: str) -> bool:
    if condition == "service_completed_successfully":
        return state.alive or state.starting or (state.status is Status.RESTARTING and state.exit_code != 0)
    is_ailing = state.alive and state.health.status in (HealthStatus.STARTING, HealthStatus.UNHEALTHY)
    return state.starting or state.status is Status.RESTARTING or (condition == "service_healthy" and is_ailing)


def _order(events: Iterable[Recorded]) -> Iterator[str]:
    """A policy does not start a container while a dependency stays pending, until the time limit is over."""
    pending: dict[str, set[tuple[str, str]]] = {}
    deadlines: dict[str, int] = {}
    for recorded, before, states in _fold(events):
        key, event = recorded.key, recorded.event
        if isinstance(event, c.ContainerRestartScheduled) and (event.restart_count or event.at_boot or event.retry):
            pending[key] = _dependencies(before, states)
            deadlines.pop(key, None)
        elif isinstance(event, c.ContainerStartDeferred):
            deadlines[key] = event.deadline
        elif isinstance(event, c.ContainerStartRequested) and recorded.cause.actor == "reactor:restart":
            is_overdue = key in deadlines and event.at >= deadlines[key] - 1000  # the clocks are rounded
            if pending.get(key) and not is_overdue:
                yield f"position {recorded.position}: {before.name} starts before its dependencies"
            if event.at_boot and _dependencies(before, states):
                yield f"position {recorded.position}: {before.name} starts at boot without a look at its dependencies"
        for waiting in list(pending):
            if waiting not in states or states[waiting].status is not Status.RESTARTING:
                del pending[waiting]
            else:
                still = pending[waiting] & _dependencies(states[waiting], states)
                pending[waiting] = {pair for pair in still if _is_pending(states[pair[0]], pair[1])}


def _retries(events: Iterable[Recorded]) -> Iterator[str]:
    """A failed start is tried again if the engine made it, the cause can pass and there is a policy; else never."""
    by_engine: dict[str, bool] = {}
    restarted_by_user: dict[str, bool] = defaultdict(bool)
    is_retried: dict[str, bool] = {}
    for recorded, before, _ in _fold(events):
        key, event = recorded.key, recorded.event
        expected = is_retried.pop(key, None)
        is_scheduled = isinstance(event, c.ContainerRestartScheduled) and not event.at_boot
        if expected is not None and expected != is_scheduled:
            yield f"position {recorded.position}: the start of {before.name} is {'not ' * expected}tried again"
        if isinstance(event, c.ContainerStopRequested):
            restarted_by_user[key] = event.restart and not event.unhealthy_restart
        elif isinstance(event, c.ContainerStartRequested):
            is_brought_forward = before.status is Status.RESTARTING and not event.restart  # by `docker start`
            is_scheduled_start = recorded.cause.actor == "reactor:restart" or is_brought_forward
            by_engine[key] = not restarted_by_user.pop(key, False) and is_scheduled_start
        elif isinstance(event, c.ContainerStartFailed):
            has_policy = before.host.restart_policy.name not in ("", "no")
            is_retried[key] = event.transient and by_engine[key] and has_policy
    yield from (f"the start of {key[:12]} is not tried again" for key, expected in is_retried.items() if expected)


def _is_failing(state: ContainerState) -> bool:
    return state.health.status is HealthStatus.UNHEALTHY or state.network_lost_at > 0


def _is_cut_off(state: ContainerState, states: States) -> bool:
    if not state.alive or state.shared_network is None:
        return False
    owner = states.get(state.shared_network.owner_id)
    return owner is None or not owner.alive or owner.run != state.shared_network.run


def _asks_for_restart(state: ContainerState) -> bool:
    is_unhealthy = state.status is Status.RUNNING and _is_failing(state)
    is_ending = state.stop is not None or state.manually_stopped
    return is_unhealthy and not is_ending and (state.config.labels or {}).get("ishmael.on-unhealthy") == "restart"


def _unhealthy_restarts(events: Iterable[Recorded]) -> Iterator[str]:
    """Only an unhealthy container with the label is restarted: after its delay, and not for an unhealthy dependency."""
    unhealthy_since: dict[str, Recorded] = {}
    for recorded, before, states in _fold(events):
        key, event = recorded.key, recorded.event
        if key in states and states[key].alive and _is_failing(states[key]):
            unhealthy_since.setdefault(key, recorded)
        else:
            unhealthy_since.pop(key, None)
        if isinstance(event, c.ContainerNetworkLost) and not _is_cut_off(before, states):
            yield f"position {recorded.position}: {before.name} has not lost its network"
        if not (isinstance(event, c.ContainerStopRequested) and event.unhealthy_restart):
            continue
        prefix = f"position {recorded.position}: {before.name} is restarted"
        if not _asks_for_restart(before):
            yield f"{prefix} without a reason"
            continue
        since = unhealthy_since[key]
        delay_s = 0 if event.unhealthy_restart == 1 else min(10 * 2 ** (event.unhealthy_restart - 2), 300)
        if event.at - since.event.at < delay_s * SECOND_NS - 1000:
            yield f"{prefix} before its delay of {delay_s} s is over"
        for other, condition in _dependencies(before, states):
            is_earlier = other in unhealthy_since and unhealthy_since[other].position < since.position
            if is_earlier and condition != "service_completed_successfully":
                yield f"{prefix} although {states[other].name} is unhealthy"


def overdue(events: Iterable[Recorded], now_ns: int) -> Iterator[str]:
    """At rest, a start or a restart that has not happened has a recorded reason that still holds."""
    deferrals: dict[str, c.ContainerStartDeferred | c.ContainerUnhealthyRestartDeferred] = {}
    states: States = {}
    for recorded, _, states in _fold(events):  # noqa: B007 - the last states are used below
        if isinstance(recorded.event, c.ContainerStartDeferred | c.ContainerUnhealthyRestartDeferred):
            deferrals[recorded.key] = recorded.event
        elif isinstance(recorded.event, c.ContainerRestartScheduled | c.ContainerStarted):
            deferrals.pop(recorded.key, None)
    a_second_ago = now_ns - SECOND_NS
    for key, state in states.items():
        deferral = deferrals.get(key)
        if _is_cut_off(state, states) and not state.network_lost_at:
            yield f"{state.name} has lost its network unnoticed"
        if state.status is Status.RESTARTING and state.restart_due_at < a_second_ago:
            if not isinstance(deferral, c.ContainerStartDeferred) or not _holds(deferral, states, a_second_ago):
                yield f"{state.name} was to start {(now_ns - state.restart_due_at) / 1e9} s ago"
        elif _asks_for_restart(state):
            is_deferred = isinstance(deferral, c.ContainerUnhealthyRestartDeferred)
            if not is_deferred or not (deferral.dependencies or deferral.due_at > a_second_ago):
                yield f"{state.name} is left unhealthy"


def _holds(deferral: c.ContainerStartDeferred, states: States, now_ns: int) -> bool:
    return any(
        _is_pending(states[other.container_id], CONDITIONS.get(other.need, "service_started"))
        for other in deferral.dependencies
        if other.container_id in states and (other.need is Need.RUNNING or now_ns < deferral.deadline)
    )
