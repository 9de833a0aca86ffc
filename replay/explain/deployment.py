"""Answers `replay why PROJECT` with its updates and rollbacks, and says which rollback has touched a container."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from engine.aggregates import deployment
from engine.aggregates.decider import Recorded
from engine.aggregates.deployment import ROLLBACK_ACTOR
from engine.aggregates.system import conditions
from engine.aggregates.values.condition import Condition
from replay.explain.container.facts import why
from replay.explain.explanation import Change, Explanation
from replay.log.reader import Log, LogReader
from replay.log.swarm_objects import state_of
from replay.output.event_sentences import sentence
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person, person

CHANGES_SHOWN = 10
_UPDATES = (deployment.DeploymentBegan, deployment.UpdateBlocked)
_BOOKKEEPING = (deployment.OutcomeTold, deployment.UpgradeNoted)
_TOLD = ("rollback", "upgrade")
"""The conditions that only repeat the text about an update."""


def why_deployment(log: Log, stream: str, times: LocalTime, data_root: Path | None = None) -> Explanation:
    """Explain a project. It begins with the engine's last text about it, unless a change has followed that."""
    history = [each for each in log.history(stream) if not isinstance(each.event, deployment.DeploymentMembersChanged)]
    events = [each for each in history if not isinstance(each.event, _BOOKKEEPING)]
    state = state_of(log, deployment.DECIDER, events[0].key).attempted
    changes = (*_UPDATES, deployment.DeploymentRecorded, deployment.RollbackRequested)
    last = next(r for r in reversed(events) if isinstance(r.event, changes) and r.cause.actor != ROLLBACK_ACTOR)
    is_automatic = last.cause.actor == deployment.AUTOMATIC_ACTOR
    is_rollback = isinstance(last.event, deployment.RollbackRequested)
    text = _automatic_rollback(events, last, times) if is_automatic else _requested_change(state, last, times)
    if state.deployments and (error := state.current.open_rollback_error):
        text = f"{state.name} does not work after its rollback: {error}. {text}"
    failure = is_automatic or (is_rollback and bool(state.error))
    if state.deployments and state.current.failure:
        responses = [each for each in state.responses if each.number == state.current.number]
        failure = True
        if not (is_automatic and responses):  # Otherwise the text has said it.
            what = "update" if isinstance(last.event, deployment.UpdateBlocked) else "current deployment"
            text += f" The {what} has failed: {state.current.failure}."
        text += "".join(f" It was not rolled back: {each.refusal}." for each in responses if each.refusal)
    problems = _open_conditions(log, state)
    text = as_sentences(" ".join((text, *(f"{each.cause}. {each.remedy}" for each in problems))))
    told = next((each for each in reversed(history) if isinstance(each.event, deployment.OutcomeTold)), None)
    facts: list[tuple[str, str]] = []
    output: tuple[str, ...] = ()
    if told is not None and told.position > last.position and state.report.lines:
        text, failure = "\n".join(state.report.lines), failure or state.report.is_urgent
        facts.append(("as of", times.mark(told.time_ns)))
        facts += (("now", f"{each.cause}. {each.remedy}") for each in problems if each.kind not in _TOLD)
        if any(log.history(failed := f"container:{state.report.container_id}")):
            output = why(log, failed, times, data_root).output
    warnings = state.warnings if is_rollback and not state.error and not state.rollback else ()
    numbers = ", ".join(f"{each.number} ({each.verdict.value})" for each in state.deployments) or "none"
    return Explanation(
        stream=stream,
        label=state.name,
        verdict=text,
        has_lines=bool(facts),
        failure=failure or bool(problems),
        output=output,
        before=tuple(map(_change, events[-CHANGES_SHOWN:])),
        lately=True,
        facts=(
            *facts,
            *(("warning", warning) for warning in warnings),
            ("deployments", numbers),
            ("more", f"replay why --all {state.name}"),
        ),
    )


def _open_conditions(log: Log, state: deployment.HistoryState) -> list[Condition]:
    """Return the conditions about a project, except those that only repeat a recorded response."""
    subjects = {
        (kind, state.name) for kind in ("interrupted", "no_rollback", "outage", "slow_job", "upgrade", "no_upgrade")
    }
    if state.awaits_response:
        subjects.add(("rollback", f"{state.name}/{state.current.number}"))
    held = state_of(log, conditions.DECIDER, conditions.HOST).open.values()
    return [condition for condition in held if (condition.kind, condition.subject) in subjects]


def _requested_change(state: deployment.HistoryState, last: Recorded, times: LocalTime) -> str:
    """Describe the last deployment, or the last rollback that a client has asked for."""
    if isinstance(last.event, deployment.RollbackRequested):
        request = f"{_request(last, times)}."
        if state.rollback:
            return f"{request} It is in progress."
        return f"{request} It failed: {state.error}." if state.error else request
    if is_person(last.cause.actor):
        return f"{person(last.cause.actor)} deployed {state.name} {times.at(last.time_ns)}."
    return f"The last deployment of {state.name} began {times.at(last.time_ns)}."


def _automatic_rollback(events: Sequence[Recorded], request: Recorded, times: LocalTime) -> str:
    """Describe a failed update, and its rollback unless that has failed too."""
    assert isinstance(request.event, deployment.RollbackRequested)
    rollback = request.event.rollback
    index = events.index(request)
    began = next(each for each in reversed(events[:index]) if isinstance(each.event, _UPDATES))
    response = next(
        r.event.response for r in reversed(events[:index]) if isinstance(r.event, deployment.UpdateRespondedTo)
    )
    text = f"The update {times.at(began.time_ns)} failed: {response.failure}."
    for recorded in events[index:]:
        if isinstance(recorded.event, deployment.RollbackFailed):
            return text
        if isinstance(recorded.event, deployment.RolledBack):
            outcome = rollback.outcome(request.key.partition("/")[2])
            saved = f" The newer data is in the snapshot @{rollback.keep_as}." if rollback.restore else ""
            return f"Now {outcome}. {text} It was rolled back {times.at(recorded.time_ns)}.{saved}"
    return f"{text} It is being rolled back."


def rollback_facts(log: LogReader, stream: str, times: LocalTime) -> Iterator[tuple[str, str]]:
    """Yield the last rollback that has restored, stopped or removed a container."""
    touches = [recorded for recorded in log.history(stream) if recorded.cause.actor == ROLLBACK_ACTOR]
    if not touches:
        return
    requests = [
        recorded
        for scope in log.streams("deployment:")
        for recorded in log.history(scope, upto=touches[-1].position)
        if isinstance(recorded.event, deployment.RollbackRequested)
        and recorded.cause.correlation == touches[-1].cause.correlation
    ]
    if requests:
        yield "rollback", _request(max(requests, key=lambda recorded: recorded.position), times)


def _request(recorded: Recorded, times: LocalTime) -> str:
    assert isinstance(recorded.event, deployment.RollbackRequested)
    rollback = recorded.event.rollback
    name = recorded.key.partition("/")[2]
    what = f"{name} back to deployment {rollback.to}{' with its data' if rollback.restore else ''}"
    return f"{person(recorded.cause.actor)} asked to roll {what} {times.at(recorded.time_ns)}"


def _change(recorded: Recorded) -> Change:
    who = f" ({person(recorded.cause.actor)})" if is_person(recorded.cause.actor) else ""
    return Change(recorded.time_ns, sentence(recorded) + who)
