"""The failures in any kind of log, for `replay why` without an object and for the report."""

from collections.abc import Sequence
from functools import partial

from engine.aggregates.decider import Recorded
from replay.explain.explanation import Failure
from replay.explain.failures.conditions import condition_failures
from replay.explain.failures.host import failures
from replay.explain.swarm.nodes import SwarmExplainer
from replay.explain.swarm.quorum import outages
from replay.explain.swarm.tasks import TaskExplainer
from replay.log.log_end import end_of
from replay.log.log_set import Source
from replay.log.names import network_name
from replay.log.reader import LogReader
from replay.output.local_time import LocalTime


def failures_in(reader: LogReader, sources: Sequence[Source], events: Sequence[Recorded]) -> tuple[Failure, ...]:
    """Return what went wrong during a range of a host's or a swarm's log, newest first.

    `events` are that range of `reader`. `sources` are all open logs: a node's own log can explain a failure in the
    swarm's.
    """
    if events and reader.is_of_cluster:
        swarm = SwarmExplainer(reader, sources, LocalTime(events[-1].time_ns, yesterday=False))
        swarm_failures = (*swarm.failures(events), *TaskExplainer(swarm).failures(events))
        return tuple(sorted(swarm_failures, key=lambda failure: -failure.position))
    first, last = (events[0].position, events[-1].position) if events else (reader.head + 1, reader.head)
    host_failures = (
        *failures(reader, events, partial(network_name, reader), log_end=end_of(reader)),
        *outages(events),
        *condition_failures(reader, first, last),
    )
    return tuple(sorted(host_failures, key=lambda failure: -failure.time_ms))
