"""Finds the containers that somebody stopped, killed or removed while they ran, and that did not come back.

These ends are no failures. `replay why` still lists the latest, because a missing container is what its user looks for.
"""

from __future__ import annotations

from collections.abc import Iterable

from engine.aggregates.container import events as c
from engine.aggregates.decider import Recorded
from replay.explain.container.exit_sentences import Formatter, ending
from replay.explain.container.host_events import host_news
from replay.explain.container.runs import asked_to_end, past_of
from replay.log.reader import Log
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person

_REQUESTS = c.ContainerStopRequested | c.ContainerKillRequested | c.ContainerCheckpointRequested
ENDS_MAX = 5
CONTAINERS_MAX = 100
"""So many of the latest containers are examined."""


def requested_ends(log: Log, events: Iterable[Recorded], times: LocalTime) -> tuple[str, ...]:
    """Return a sentence for each of the latest, oldest first. events: those of containers, up to the log's end."""
    requests: dict[str, int] = {}
    owners: dict[str, str] = {}
    for each in events:
        match each.event:
            case c.ContainerCreated(name=name) | c.ContainerRenamed(name=name):
                owners[name] = each.stream
            case event if isinstance(event, _REQUESTS) and is_person(each.cause.actor):
                requests[each.stream] = each.position
    found: list[str] = []
    for stream in sorted(requests, key=requests.__getitem__, reverse=True)[:CONTAINERS_MAX]:
        past = past_of(list(log.history(stream)))
        if not past.runs or owners.get(past.state.name, stream) != stream:
            continue  # Another container has taken its place.
        run = past.runs[-1]
        if run.end is not None and asked_to_end(run) is not None:
            ended = ending(run, host_news(log, run.end.position), Formatter(past.state.name, times))
            if not ended.failure:
                found.insert(0, as_sentences(ended.text))
        if len(found) == ENDS_MAX:
            break
    return tuple(found)
