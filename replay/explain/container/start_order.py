"""Explains what the start of a container waited for, and in which order the engine started its dependencies."""

from collections.abc import Iterator

from engine.aggregates.container import events as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Recorded
from engine.aggregates.values.container.dependencies import Dependency, Need, Readiness
from replay.explain.container.runs import ContainerHistory
from replay.log.reader import Log
from replay.output.dependency_sentences import needs, skipped
from replay.output.local_time import LocalTime, duration
from replay.output.people import is_person

ORDER_LENGTH_MAX = 12
"""This many containers are followed for the start order."""


def order_facts(log: Log, history: ContainerHistory, times: LocalTime) -> Iterator[tuple[str, str]]:
    """Yield the lines of `replay why` about a container's dependencies, such as `waited for` and `start order`.

    If the container is waiting to be restarted, they describe that pending start. Otherwise they describe its last
    start.
    """
    if not history.runs:
        return
    run = history.runs[-1]
    if history.state.status is Status.RESTARTING:
        deferral = run.last(c.ContainerStartDeferred)
        if deferral is not None and isinstance(deferral.event, c.ContainerStartDeferred):
            yield "waits for", f"{needs(deferral.event.dependencies)} (since {times.since(deferral.time_ns)})"
        return
    dependencies = _dependencies(run.request)
    if not dependencies:
        return
    deferrals = deferrals_after(history.runs[-2].events) if len(history.runs) > 1 else []
    awaited = [dependency for deferral in deferrals for dependency in _dependencies(deferral)]
    if awaited:
        yield "waited for", f"{needs(awaited)} ({duration(run.request.time_ns - deferrals[0].time_ns)})"
    if unready := [dependency for dependency in dependencies if dependency.readiness is not Readiness.READY]:
        yield "started anyway", skipped(unready)
    if (awaited or not _is_restarted_alone(history)) and (earlier := _started_before(log, run.request)):
        yield "start order", ", then ".join((*earlier, history.state.name))


def _is_restarted_alone(history: ContainerHistory) -> bool:
    """Return whether the last start followed a crash or bad health, and not a boot."""
    before = history.runs[-2] if len(history.runs) > 1 else None
    return before is not None and before.restart is not None and before.exited is not None and not before.exited.lost


def _dependencies(recorded: Recorded) -> tuple[Dependency, ...]:
    event = recorded.event
    return event.dependencies if isinstance(event, c.ContainerStartRequested | c.ContainerStartDeferred) else ()


def deferrals_after(events: tuple[Recorded, ...]) -> list[Recorded]:
    """Return the events which say that a container's next start had to wait for its dependencies.

    `events` are those of the run before that start. A `ContainerStartDeferred` before the last
    `ContainerRestartScheduled` belongs to a cancelled start, and is left out.
    """
    deferrals: list[Recorded] = []
    for recorded in events:
        if isinstance(recorded.event, c.ContainerRestartScheduled):
            deferrals = []
        elif isinstance(recorded.event, c.ContainerStartDeferred):
            deferrals.append(recorded)
    return deferrals


def _started_before(log: Log, request: Recorded) -> list[str]:
    """Return the names of the direct and indirect dependencies that ran at a start, in the order of their starts."""
    starts: dict[str, tuple[int, str]] = {}
    seen = {request.key}
    requests = [request]
    while requests:
        dependent = requests.pop()
        for dependency in _dependencies(dependent):
            is_new = dependency.container_id not in seen and len(seen) < ORDER_LENGTH_MAX
            if is_new and dependency.readiness is Readiness.READY:
                seen.add(dependency.container_id)
                start = _running_since(log, dependency, dependent.position)
                if start is not None:
                    starts[dependency.container_id] = (start.position, dependency.name)
                    requests.append(start)
    return [name for _, name in sorted(starts.values())]


def _running_since(log: Log, dependency: Dependency, position: int) -> Recorded | None:
    """Return the request for the last start of a dependency before a position, unless it is a job that a user ran."""
    events = log.history(f"container:{dependency.container_id}", upto=position)
    requests = [recorded for recorded in events if isinstance(recorded.event, c.ContainerStartRequested)]
    if not requests or (dependency.need is Need.COMPLETED and is_person(requests[-1].cause.actor)):
        return None
    return requests[-1]
