"""Finds the containers that somebody stopped, killed or removed while they ran, and that did not come back.

These are not failures. `replay why` still lists the latest ones, because a user who misses a container wants to know
who stopped it.
"""

from collections.abc import Iterable

from engine.aggregates.container import events as c
from engine.aggregates.decider import Recorded
from replay.explain.container.exit_sentences import Formatter, ending
from replay.explain.container.host_events import host_events_around
from replay.explain.container.orchestrated import orchestrated_group
from replay.explain.container.runs import end_request, history_of
from replay.log.reader import Log
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person

_REQUESTS = c.ContainerStopRequested | c.ContainerKillRequested | c.ContainerCheckpointRequested
ENDS_MAX = 5
CONTAINERS_MAX = 100
"""This many of the latest containers are examined."""


def requested_ends(log: Log, events: Iterable[Recorded], times: LocalTime) -> tuple[str, ...]:
    """Return a sentence for each of the last few containers that a client stopped, killed or removed, oldest first.

    Containers that run again or were replaced are left out. So are failures, and the containers of Kubernetes and
    Nomad.

    Args:
        log: The log of the host.
        events: The log's events of containers, from some position to the end.
        times: Formats the times.
    """
    requests: dict[str, int] = {}
    owners: dict[str, str] = {}
    for recorded in events:
        match recorded.event:
            case c.ContainerCreated(name=name) | c.ContainerRenamed(name=name):
                owners[name] = recorded.stream
            case event if isinstance(event, _REQUESTS) and is_person(recorded.cause.actor):
                requests[recorded.stream] = recorded.position
    sentences: list[str] = []
    for stream in sorted(requests, key=requests.__getitem__, reverse=True)[:CONTAINERS_MAX]:
        history = history_of(list(log.history(stream)))
        if orchestrated_group(history.state):
            continue  # Orchestrators stop containers all the time.
        if not history.runs or owners.get(history.state.name, stream) != stream:
            continue  # Another container has taken its place.
        run = history.runs[-1]
        if run.end is not None and end_request(run) is not None:
            ended = ending(run, host_events_around(log, run.end.position), Formatter(history.state.name, times))
            if not ended.failure:
                sentences.insert(0, as_sentences(ended.text))
        if len(sentences) == ENDS_MAX:
            break
    return tuple(sentences)
