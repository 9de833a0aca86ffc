"""Answers `replay why PROJECT` with its updates and rollbacks, and says which rollback has touched a container."""

from __future__ import annotations

from collections.abc import Iterator

from engine.aggregates import deployment
from engine.aggregates.decider import Recorded
from replay.explain.explanation import Change, Explanation
from replay.log.reader import Log, LogReader
from replay.log.swarm_objects import state_of
from replay.output.event_sentences import sentence
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person, person

CHANGES_SHOWN = 10
ACTOR = "reactor:rollback"


def why_deployment(log: Log, stream: str, times: LocalTime) -> Explanation:
    events = list(log.history(stream))
    state = state_of(log, deployment.DECIDER, events[0].key)
    changes = (deployment.DeploymentRecorded, deployment.RollbackRequested)
    last = next(recorded for recorded in reversed(events) if isinstance(recorded.event, changes))
    failure = False
    if isinstance(last.event, deployment.RollbackRequested):
        failure = bool(state.error)
        outcome = " It is in progress." if state.rollback else f" It failed: {state.error}." if failure else ""
        text = f"{_request(last, times)}.{outcome}"
    else:
        text = f"{person(last.cause.actor)} updated {state.name} {times.at(last.time_ns)}."
    numbers = ", ".join(str(each.number) for each in state.deployments) or "none"
    return Explanation(
        stream=stream,
        label=state.name,
        verdict=as_sentences(text),
        failure=failure,
        before=tuple(map(_change, events[-CHANGES_SHOWN:])),
        lately=True,
        facts=(("deployments", numbers), ("more", f"replay why --all {state.name}")),
    )


def rollback_facts(log: LogReader, stream: str, name: str, times: LocalTime) -> Iterator[tuple[str, str]]:
    """Yield the last rollback that has created, stopped or removed a container."""
    positions = [recorded.position for recorded in log.history(stream) if recorded.cause.actor == ACTOR]
    if not positions:
        return
    container_id = stream.partition(":")[2]
    requests = [
        recorded
        for scope in log.streams("deployment:")
        for recorded in log.history(scope, upto=positions[-1])
        if isinstance(recorded.event, deployment.RollbackRequested)
        and _touches(recorded.event.rollback, name, container_id)
    ]
    if requests:
        yield "rollback", _request(max(requests, key=lambda recorded: recorded.position), times)


def _touches(rollback: deployment.Rollback, name: str, container_id: str) -> bool:
    return name in (*rollback.start, *(member.name for member in rollback.create)) or container_id in rollback.remove


def _request(recorded: Recorded, times: LocalTime) -> str:
    assert isinstance(recorded.event, deployment.RollbackRequested)
    rollback, name = recorded.event.rollback, recorded.key.partition("/")[2]
    what = f"{name} back to deployment {rollback.to}{' with its data' if rollback.restore else ''}"
    return f"{person(recorded.cause.actor)} asked to roll {what} {times.at(recorded.time_ns)}"


def _change(recorded: Recorded) -> Change:
    who = f" ({person(recorded.cause.actor)})" if is_person(recorded.cause.actor) else ""
    return Change(recorded.time_ns, sentence(recorded) + who)
