"""Names the phases of a container's latest start, if it was slow.

A start lasts until the container runs or, if a health check has passed since, until it first became healthy. A
container's first start also includes the pull of its image, if the same client pulled the image shortly before it
created the container, and then started it.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import islice

from engine.aggregates.container import events as c
from engine.aggregates.decider import Recorded
from engine.aggregates.image.transfer import TransferBegun, TransferDone
from engine.aggregates.values.actor import parse_actor
from engine.aggregates.values.container.compose import depends_on
from engine.aggregates.values.container.health import HealthStatus
from engine.lib.clock import SECOND_NS
from replay.explain.container.runs import ContainerHistory, Run
from replay.explain.container.start_order import deferrals_after
from replay.log.reader import Log
from replay.output.local_time import exact_duration

SLOW_NS = 3 * SECOND_NS
SHARE_MIN = 0.05
"""Phases with a smaller share of the start are not named."""
PULL_WINDOW_NS = 600 * SECOND_NS
"""A pull belongs to a container that is created within this time after it."""
EVENTS_MAX = 5_000
"""The number of events before the creation in which the pull is looked for."""
PHASES = {
    "pull": "to pull its image",
    "volume": "to prepare its volumes",
    "network": "to set up its network",
    "dependency": "waiting for its dependencies",
    "health": "until its health check passed",
    "other": "for other steps",
}


def slow_start_facts(log: Log, history: ContainerHistory) -> Iterator[tuple[str, str]]:
    """Yield a line that says where the time went, if the container's latest start took at least `SLOW_NS`.

    An example is `took 34 s: 28 s to pull its image, 6.0 s until its health check passed`.
    """
    if not history.runs:
        return
    phases = _phases_of_run(history.runs[-1])
    if phases and len(history.runs) == 1:
        phases += _phases_before_first_run(log, history)
    elif phases:
        phases["dependency"] = _deferred_ns(history.runs[-2], history.runs[-1].request)
    total_ns = phases.total()
    if total_ns >= SLOW_NS:
        parts = (
            f"{exact_duration(length_ns)} {PHASES.get(phase, f'for {phase}')}"
            for phase, length_ns in phases.most_common()
            if length_ns >= SHARE_MIN * total_ns
        )
        yield "slow start", f"took {exact_duration(total_ns)}: {', '.join(parts)}"


def _phases_of_run(run: Run) -> Counter[str]:
    """Return the time (ns) of each phase after the request; nothing if the process was not started."""
    started = run.last(c.ContainerStarted)
    if started is None or not isinstance(started.event, c.ContainerStarted):
        return Counter()
    phases = Counter(started.event.slow_phases)
    phases["other"] = max(0, started.time_ns - run.request.time_ns - phases.total())
    for recorded in run.before_end:
        if isinstance(recorded.event, c.ContainerHealthReported) and recorded.event.status is HealthStatus.HEALTHY:
            phases["health"] = max(0, recorded.time_ns - started.time_ns)
            break
    return phases


def _deferred_ns(before: Run, request: Recorded) -> int:
    """Return how long a start by the restart policy has waited for other containers."""
    deferrals = deferrals_after(before.events)
    if not (deferrals and isinstance(request.event, c.ContainerStartRequested) and request.event.dependencies):
        return 0
    return max(0, request.time_ns - deferrals[0].time_ns)


def _phases_before_first_run(log: Log, history: ContainerHistory) -> Counter[str]:
    created = history.events[0]
    request = history.runs[0].request
    if not isinstance(created.event, c.ContainerCreated) or not _is_same_client(created, request):
        return Counter()
    ready = next((r for r in history.events if isinstance(r.event, c.ContainerVolumesFilled)), created)
    phases = Counter(pull=_pull_ns(log, created, created.event.image_id), volume=ready.time_ns - created.time_ns)
    if depends_on(created.event.config.labels):
        # Compose creates all containers first, and starts each when its dependencies are ready.
        phases["dependency"] = request.time_ns - ready.time_ns
    return +phases  # without negative times, from a clock that was set back


def _pull_ns(log: Log, created: Recorded, image_id: str) -> int:
    """Return how long the container's creator has just pulled its image; 0 if it has not."""
    for recorded in islice(log.newest_first(upto=created.position - 1), EVENTS_MAX):
        if recorded.time_ns < created.time_ns - PULL_WINDOW_NS:
            break
        if isinstance(recorded.event, TransferDone) and image_id in recorded.event.images:
            begun = next(log.history(recorded.stream))
            is_pull = isinstance(begun.event, TransferBegun) and begun.event.kind == "pull"
            if is_pull and _is_same_client(begun, created):
                return recorded.time_ns - begun.time_ns
    return 0


def _is_same_client(first: Recorded, second: Recorded) -> bool:
    """Whether two requests came with one trace, or from one process. A certificate can be that of many commands."""
    if first.cause.correlation == second.cause.correlation:
        return True
    return first.cause.actor == second.cause.actor and parse_actor(first.cause.actor).pid is not None
