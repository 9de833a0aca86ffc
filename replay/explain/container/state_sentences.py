"""Answers why a container is in its current state, in a few sentences. The person or the cause comes first.
Pure.

How a run ended is explained in exit_sentences.py.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from engine.aggregates.container import events as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Recorded
from replay.explain.container.exit_sentences import Ending, Formatter, ending, size
from replay.explain.container.host_events import HostNews
from replay.explain.container.runs import Past, Run, asked_to_end, disconnections, unhealthy_since
from replay.output.event_sentences import exit_words
from replay.output.local_time import duration
from replay.output.people import is_person, person

News = Callable[[int], HostNews]
"""Returns what happened to the engine and the host around a position."""
OUTPUT_LENGTH_MAX = 80


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """at, position: of the explained event. failure: something went wrong. with_host: see Ending."""

    text: str
    at: int
    position: int
    failure: bool = False
    with_host: bool = False


def verdict(past: Past, news: News, network_name: Callable[[str], str], formatter: Formatter) -> Verdict:
    """Explain the state of a container with at least one event."""
    created = past.own[0]
    if not past.runs:
        when = formatter.times.at(created.time_ns)
        by = f"{person(created.cause.actor)} created {formatter.name} {when}; it was never started."
        return Verdict(text=by + _removal(past, created, formatter), at=created.time_ns, position=created.position)
    run, state = past.runs[-1], past.state
    if run.end is None and state.starting:
        text = f"{formatter.name} {formatter.now('is being started', 'was being started')}"
        text += f" (since {formatter.times.since(run.request.time_ns)})."
        return Verdict(text=text, at=run.request.time_ns, position=run.request.position)
    if run.end is None:
        return _running(past, run, news, network_name, formatter)
    ended = ending(run, news(run.end.position), formatter)
    text = ended.text + _restarts(past, ended, formatter) + _removal(past, run.end, formatter)
    stop = _stop_while_waiting(run)
    if stop is not None:
        who, when = person(stop.cause.actor), formatter.times.at(stop.time_ns)
        text = f"{who} stopped {formatter.name} {when} while it waited to be started again. Before, {_lowered(text)}"
    return Verdict(text=text, at=ended.at, position=run.end.position, failure=ended.failure, with_host=ended.with_host)


def _lowered(sentence: str) -> str:
    """Make a sentence the second half of another. A name at its beginning keeps its case."""
    return sentence[0].lower() + sentence[1:] if sentence.startswith(("The ", "A ", "Something ")) else sentence


def _stop_while_waiting(run: Run) -> Recorded | None:
    """Return a person's stop request between an exit and the scheduled restart."""
    stops = (c.ContainerStopRequested, c.ContainerKillRequested)
    after = (one for one in run.events if run.restart is not None and one.position > run.restart.position)
    return next((one for one in after if isinstance(one.event, stops) and is_person(one.cause.actor)), None)


def _restarts(past: Past, ended: Ending, formatter: Formatter) -> str:
    """Describe the reaction of the restart policy."""
    waiting = past.state.status is Status.RESTARTING
    restarts = past.restarts if waiting else earlier_restarts(past)
    policy = past.state.host.restart_policy
    if waiting:
        told = f" {_restart_summary(restarts[:-1])}" if len(restarts) > 1 else ""  # the last is yet to come
        return f"{told} Its restart policy {formatter.now('will start it again', 'was about to start it again')}."
    if not ended.failure or not restarts:
        return ""
    gave_up = policy.name == "on-failure" and 0 < policy.maximum_retry_count <= past.state.restart_count
    return f" {_restart_summary(restarts)}" + (" Then its restart policy gave up." if gave_up else "")


def earlier_restarts(past: Past) -> tuple[Run, ...]:
    """Return the restarts that led to the last run."""
    last = past.runs[-1]
    if is_person(last.request.cause.actor):
        return ()
    return msgspec.structs.replace(past, runs=past.runs[:-1]).restarts


def _restart_summary(restarts: tuple[Run, ...]) -> str:
    """Describe several restarts in one sentence."""
    first, last = restarts[0].restart, restarts[-1].restart
    assert first is not None, "restarts are runs that were followed by one"
    assert last is not None, "restarts are runs that were followed by one"
    codes = sorted({run.exited.exit_code for run in restarts if run.exited is not None})
    how = f" after exit code {exit_words(codes[0])}" if len(codes) == 1 else ""
    if len(restarts) == 1:
        return f"It had been restarted once{how}."
    times = f"{len(restarts)} times in {duration(last.time_ns - first.time_ns)}"
    return f"It was restarted {times}{', each time' + how if how else ''}."


def _removal(past: Past, end: Recorded, formatter: Formatter) -> str:
    """Name the person who removed the container after its end."""
    for recorded in past.own:
        event = recorded.event
        if recorded.position > end.position and isinstance(event, c.ContainerRemoveRequested) and not event.auto:
            return f" {person(recorded.cause.actor)} removed it {formatter.times.at(recorded.time_ns)}."
    return ""


def _running(past: Past, run: Run, news: News, network_name: Callable[[str], str], formatter: Formatter) -> Verdict:
    """Describe problems of a running container, or else how it was started."""
    state, name = past.state, formatter.name
    overdue = run.last(c.ContainerKillOverdue)
    if overdue is not None:
        text = f"{name} was killed, but {formatter.now('cannot end', 'could not end')}: {state.unkillable}. "
        text += "This is usually a network share or a disk that does not answer; it ends as soon as that call returns."
        return Verdict(text=text, at=overdue.time_ns, position=overdue.position, failure=True)
    paused = run.last(c.ContainerPauseRequested)
    if state.status in (Status.PAUSED, Status.PAUSING) and paused is not None:
        text = f"{person(paused.cause.actor)} paused {name} {formatter.times.at(paused.time_ns)}: "
        text += f"its processes {formatter.now('are frozen', 'were frozen')}."
        return Verdict(text=text, at=paused.time_ns, position=paused.position)
    troubles: list[tuple[Recorded, str]] = []
    for left in disconnections(run):
        assert isinstance(left.event, c.ContainerDisconnectRequested | c.ContainerDisconnected)
        network = network_name(left.event.network_id)
        troubles.append(
            (
                left,
                f"{person(left.cause.actor)} disconnected it from network {network} {formatter.times.at(left.time_ns)}",
            )
        )
    sick = unhealthy_since(run)
    if sick is not None:
        has = "had" if formatter.log_end else "has"
        troubles.append((sick, f"it {has} been unhealthy since {formatter.times.since(sick.time_ns)}: {checks(run)}"))
    shortage = run.last(c.ContainerOutOfMemory)
    if shortage is not None:
        troubles.append((shortage, f"the kernel killed {_killed(run)} {formatter.times.at(shortage.time_ns)}"))
    if troubles:
        troubles.sort(key=lambda each: each[0].position)
        first = troubles[0][0]
        text = (
            f"{name} {formatter.now('is running', 'was running')}, but {'; then '.join(told for _, told in troubles)}."
        )
        return Verdict(text=text, at=first.time_ns, position=first.position, failure=bool(sick or shortage))
    return _how_started(past, run, news, formatter)


def _killed(run: Run) -> str:
    """Describe the processes that were killed for lack of memory, of which the container survived. Their number is not
    known: cgroup v1 counts shortages."""
    limit = run.state.host.memory
    whose = f"its limit is {size(limit)}" if limit else "it has no limit of its own"
    return f"a process in it for lack of memory ({whose})"


def checks(run: Run) -> str:
    """Describe the latest health check."""
    newest = run.last(c.ContainerHealthReported)
    assert newest is not None, "it was reported unhealthy"
    assert isinstance(newest.event, c.ContainerHealthReported)
    result = newest.event.last
    said = result.output.strip().splitlines()
    last = "the last took too long" if result.exit_code == -1 else f"the last ended with exit code {result.exit_code}"
    if said and result.exit_code != -1:
        last = f"the last said {said[-1].strip()[:OUTPUT_LENGTH_MAX]!r}"
    count = newest.event.failing_streak
    return f"{count} health checks in a row failed, {last}" if count > 1 else f"its health check failed, {last}"


def _how_started(past: Past, run: Run, news: News, formatter: Formatter) -> Verdict:
    """Describe how a running container was started."""
    request, name = run.request, formatter.name
    since = (run.last(c.ContainerStarted) or request).time_ns
    before = past.runs[-2] if len(past.runs) > 1 else None
    if is_person(request.cause.actor) or before is None or before.end is None:
        verb = (
            "restarted" if isinstance(request.event, c.ContainerStartRequested) and request.event.restart else "started"
        )
        text = f"{name} {formatter.running(since)}; {person(request.cause.actor)} {verb} it."
        if before is not None and before.end is not None:
            text += f" Before, {_lowered(ending(before, news(before.end.position), formatter).text)}"
        return Verdict(text=text, at=request.time_ns, position=request.position)
    ended = ending(before, news(before.end.position), formatter)
    asked = asked_to_end(before)
    if asked is not None and isinstance(asked.event, c.ContainerStopRequested) and asked.event.restart:
        text = f"{ended.text} It {formatter.running(since, again=True)}."
    else:
        restarts = past.restarts
        again = f" {_restart_summary(restarts)}" if len(restarts) > 1 else ""
        by = "Its restart policy" if before.restart is not None else "The engine"
        text = f"{ended.text}{again} {by} started it again, and it {formatter.running(since)}."
    return Verdict(
        text=text, at=ended.at, position=before.end.position, failure=ended.failure, with_host=ended.with_host
    )
