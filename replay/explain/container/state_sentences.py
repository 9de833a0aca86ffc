"""Says why a container is in its current state, in a few sentences. The person or the cause comes first.

How a run ended is explained in exit_sentences.py.
"""

from collections.abc import Callable

import msgspec

from engine.aggregates.container import events as c
from engine.aggregates.container.automatic import earlier_unhealthy_restarts, failing_since
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.decider import Event, Recorded
from replay.explain.container.exit_sentences import (
    Ending,
    Formatter,
    ending,
    last_health_check,
    network_owner,
    shortage_verb,
    size,
)
from replay.explain.container.host_events import HostEvents
from replay.explain.container.runs import ContainerHistory, Run, disconnections, end_request, unhealthy_since
from replay.output.dependency_sentences import names
from replay.output.event_sentences import describe_exit_code
from replay.output.local_time import duration
from replay.output.people import is_person, person

HostEventsAround = Callable[[int], HostEvents]
"""Returns what happened to the engine and the host around a position."""


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The sentences that explain a container's state.

    Attributes:
        at: The time (ns) of the explained event.
        position: The position of the explained event.
        failure: Something went wrong.
        with_host: The host or the engine failed, and the container ended with it.
        mentions: The types of events that the text reports, so that they need not be listed beside it.
    """

    text: str
    at: int
    position: int
    failure: bool = False
    with_host: bool = False
    mentions: tuple[type[Event], ...] = ()


def verdict(
    history: ContainerHistory, events_around: HostEventsAround, network_name: Callable[[str], str], formatter: Formatter
) -> Verdict:
    """Explain the state of a container with at least one event."""
    created = history.events[0]
    if not history.runs:
        when = formatter.times.at(created.time_ns)
        creation = f"{person(created.cause.actor)} created {formatter.name} {when}; it was never started."
        if history.state.has_been_started:
            creation = (
                f"{formatter.name} exited with code {history.state.exit_code} in Docker, and was imported {when}."
            )
        return Verdict(
            text=creation + _removal(history, created, formatter), at=created.time_ns, position=created.position
        )
    run = history.runs[-1]
    state = history.state
    if run.end is None and state.starting:
        text = f"{formatter.name} {formatter.tense('is being started', 'was being started')}"
        text += f" (since {formatter.times.since(run.request.time_ns)})."
        return Verdict(text=text, at=run.request.time_ns, position=run.request.position)
    if run.end is None:
        return _running(history, run, events_around, network_name, formatter)
    ended = ending(run, events_around(run.end.position), formatter)
    text = ended.text + _restarts(history, ended, formatter) + _removal(history, run.end, formatter)
    stop = _stop_while_waiting(run)
    if stop is not None:
        who = person(stop.cause.actor)
        when = formatter.times.at(stop.time_ns)
        text = f"{who} stopped {formatter.name} {when} while it waited to be started again. Before, {_lowered(text)}"
    return _verdict_on(ended, text, run.end.position)


def _verdict_on(ended: Ending, text: str, position: int) -> Verdict:
    return Verdict(
        text=text,
        at=ended.at,
        position=position,
        failure=ended.failure,
        with_host=ended.with_host,
        mentions=ended.mentions,
    )


def _lowered(sentence: str) -> str:
    """Make a sentence the second half of another. A name at its beginning keeps its case."""
    return sentence[0].lower() + sentence[1:] if sentence.startswith(("The ", "A ", "Something ")) else sentence


def _stop_while_waiting(run: Run) -> Recorded | None:
    """Return a person's stop request between an exit and the scheduled restart."""
    stops = (c.ContainerStopRequested, c.ContainerKillRequested)
    after = (
        recorded for recorded in run.events if run.restart is not None and recorded.position > run.restart.position
    )
    return next(
        (recorded for recorded in after if isinstance(recorded.event, stops) and is_person(recorded.cause.actor)), None
    )


def _restarts(history: ContainerHistory, ended: Ending, formatter: Formatter) -> str:
    """Describe the reaction of the restart policy."""
    waiting = history.state.status is Status.RESTARTING
    restarts = history.restarts if waiting else earlier_restarts(history)
    policy = history.state.host.restart_policy
    if waiting:  # The last restart is yet to come.
        summary = f" {_restart_summary(history, restarts[:-1])}" if len(restarts) > 1 else ""
        if formatter.is_past:
            return summary
        return f"{summary} Its restart policy {formatter.tense('will start it again', 'was about to start it again')}."
    if not ended.failure or not restarts:
        return ""
    gave_up = policy.name == "on-failure" and 0 < policy.maximum_retry_count <= history.state.restart_count
    return f" {_restart_summary(history, restarts)}" + (" Then its restart policy gave up." if gave_up else "")


def earlier_restarts(history: ContainerHistory) -> tuple[Run, ...]:
    """Return the runs of the restart loop that led up to the container's last run, oldest first.

    The result is empty if a client, and not the engine, started the last run.
    """
    last = history.runs[-1]
    if is_person(last.request.cause.actor):
        return ()
    return msgspec.structs.replace(history, runs=history.runs[:-1]).restarts


def _restart_summary(history: ContainerHistory, restarts: tuple[Run, ...]) -> str:
    """Describe several restarts that have taken place, and the failed starts among them."""
    if failed := [run.failed_start for run in restarts if run.failed_start is not None]:
        span = duration(failed[-1].time_ns - failed[0].time_ns)
        text = f"Its start had failed {len(failed)} times in {span}." if len(failed) > 1 else "One start had failed."
        exits = tuple(run for run in restarts if run.failed_start is None)
        return f"{_restart_summary(history, exits)} {text}" if len(exits) > 1 else text
    codes = sorted({run.exited.exit_code for run in restarts if run.exited is not None})
    how = f" after exit code {describe_exit_code(codes[0])}" if len(codes) == 1 else ""
    if len(restarts) == 1:
        return f"It had been restarted once{how}."
    # The loop includes the wait before the last restart. The waits double, so that is about half of its length.
    last_start = next(run.request for run in history.runs if run.request.position > restarts[-1].request.position)
    times = f"{len(restarts)} times in {duration(last_start.time_ns - restarts[0].ended_at)}"
    return f"It was restarted {times}{', each time' + how if how else ''}."


def _removal(history: ContainerHistory, end: Recorded, formatter: Formatter) -> str:
    """Name the person who removed the container after its end, or who restored it after that."""
    for recorded in reversed(history.events):
        event = recorded.event
        if recorded.position > end.position and isinstance(event, c.ContainerRemoveRequested) and not event.auto:
            return f" {person(recorded.cause.actor)} removed it {formatter.times.at(recorded.time_ns)}."
        if recorded.position > end.position and isinstance(event, c.ContainerCreated):
            return f" {person(recorded.cause.actor)} undid its removal {formatter.times.at(recorded.time_ns)}."
    return ""


def _running(
    history: ContainerHistory,
    run: Run,
    events_around: HostEventsAround,
    network_name: Callable[[str], str],
    formatter: Formatter,
) -> Verdict:
    """Describe problems of a running container, or else how it was started."""
    state = history.state
    name = formatter.name
    overdue = run.last(c.ContainerKillOverdue)
    if overdue is not None:
        text = f"{name} was killed, but {formatter.tense('cannot end', 'could not end')}: {state.unkillable}. "
        text += "This is usually a network share or a disk that does not answer; it ends as soon as that call returns."
        return Verdict(text=text, at=overdue.time_ns, position=overdue.position, failure=True)
    paused = run.last(c.ContainerPauseRequested)
    if state.status in (Status.PAUSED, Status.PAUSING) and paused is not None:
        text = f"{person(paused.cause.actor)} paused {name} {formatter.times.at(paused.time_ns)}: "
        text += f"its processes {formatter.tense('are frozen', 'were frozen')}."
        return Verdict(text=text, at=paused.time_ns, position=paused.position)
    troubles: list[tuple[Recorded, str]] = []
    for disconnection in disconnections(run):
        assert isinstance(disconnection.event, c.ContainerDisconnectRequested | c.ContainerDisconnected)
        network = network_name(disconnection.event.network_id)
        who = person(disconnection.cause.actor)
        when = formatter.times.at(disconnection.time_ns)
        troubles.append((disconnection, f"{who} disconnected it from network {network} {when}"))
    unhealthy = unhealthy_since(run)
    if unhealthy is not None:
        has = "had" if formatter.log_end else "has"
        troubles.append(
            (
                unhealthy,
                f"it {has} been unhealthy since {formatter.times.since(unhealthy.time_ns)}: {last_health_check(run)}",
            )
        )
    lost = run.last(c.ContainerNetworkLost)
    if lost is not None:
        when = formatter.times.at(lost.time_ns)
        troubles.append((lost, f"it lost its network {when}, when {network_owner(run)} stopped"))
    shortage = run.last(c.ContainerOutOfMemory)
    if shortage is not None:
        when = formatter.times.at(shortage.time_ns)
        troubles.append((shortage, f"the kernel {shortage_verb(state.host)} {_killed(history, shortage)} {when}"))
    stop = run.last(c.ContainerStopRequested)
    if stop is not None and is_person(stop.cause.actor):
        troubles.append((stop, f"{person(stop.cause.actor)} asked it to stop {formatter.times.at(stop.time_ns)}"))
    if troubles:
        troubles.sort(key=lambda trouble: trouble[0].position)
        first = troubles[0][0]
        clauses = "; then ".join(clause for _, clause in troubles)
        text = f"{name} {formatter.tense('is running', 'was running')}, but {clauses}."
        if lost is not None:
            owner = network_owner(run)
            text += f" To share {owner}'s network again it needs a restart, or to be recreated if {owner} was replaced."
        text += _deferred_restart(run, failure) if (failure := lost or unhealthy) else ""
        failures = tuple(type(recorded.event) for recorded in (unhealthy, lost, shortage) if recorded is not None)
        return Verdict(text=text, at=first.time_ns, position=first.position, failure=bool(failures), mentions=failures)
    return _how_started(history, run, events_around, formatter)


def _killed(history: ContainerHistory, shortage: Recorded) -> str:
    """Describe the processes that were killed for lack of memory while the container survived.

    Their number is not known: cgroup v1 counts shortages.
    """
    limit = history.state_at(shortage.position).host.memory
    if limit == history.state.host.memory:
        whose = f"its limit is {size(limit)}" if limit else "it has no limit of its own"
    else:
        whose = f"its limit was {size(limit)}" if limit else "it had no limit of its own"
    return f"a process in it for lack of memory ({whose})"


def _deferred_restart(run: Run, unhealthy: Recorded) -> str:
    """Say why the engine has not restarted an unhealthy container yet, if it is to."""
    deferral = run.last(c.ContainerUnhealthyRestartDeferred)
    if deferral is None or deferral.position < unhealthy.position:
        return ""
    assert isinstance(deferral.event, c.ContainerUnhealthyRestartDeferred)
    if deferral.event.dependencies:
        return f" The engine does not restart it while it lacks a healthy {names(deferral.event.dependencies)}."
    delay = duration(max(0, deferral.event.due_at - failing_since(run.state)))
    count = earlier_unhealthy_restarts(run.state)
    earlier = f" It has been restarted for that {'once' if count == 1 else f'{count} times in a row'}." if count else ""
    trouble = "without a network" if run.state.network_lost_at else "unhealthy"
    return f"{earlier} The engine restarts it when it has been {trouble} for {delay}."


def _how_started(history: ContainerHistory, run: Run, events_around: HostEventsAround, formatter: Formatter) -> Verdict:
    """Describe how a running container was started."""
    request = run.request
    name = formatter.name
    since = (run.last(c.ContainerStarted) or request).time_ns
    before = history.runs[-2] if len(history.runs) > 1 else None
    if is_person(request.cause.actor) or before is None or before.end is None:
        verb = (
            "restarted" if isinstance(request.event, c.ContainerStartRequested) and request.event.restart else "started"
        )
        if before is not None and _was_restored(history, before, run):
            verb = "undid its removal and started"
        text = f"{name} {formatter.running(since)}; {person(request.cause.actor)} {verb} it."
        if before is None or before.end is None:
            return Verdict(text=text, at=request.time_ns, position=request.position)
        ended = ending(before, events_around(before.end.position), formatter)
        text += f" Before, {_lowered(ended.text)}"
        return Verdict(text=text, at=request.time_ns, position=request.position, mentions=ended.mentions)
    ended = ending(before, events_around(before.end.position), formatter)
    end_cause = end_request(before)
    if end_cause is not None and isinstance(end_cause.event, c.ContainerStopRequested) and end_cause.event.restart:
        in_a_row = end_cause.event.unhealthy_restart
        series = f" That has happened {in_a_row} times in a row." if in_a_row > 1 else ""
        text = f"{ended.text}{series} It {formatter.running(since, again=True)}."
    else:
        restarts = history.restarts
        again = f" {_restart_summary(history, restarts)}" if len(restarts) > 1 else ""
        by = "Its restart policy" if before.restart is not None else "The engine"
        text = f"{ended.text}{again} {by} started it again, and it {formatter.running(since)}."
    return _verdict_on(ended, text, before.end.position)


def _was_restored(history: ContainerHistory, before: Run, run: Run) -> bool:
    """Whether the run was started by the same `docker undo` that has restored the container."""
    return any(
        isinstance(recorded.event, c.ContainerCreated)
        and before.request.position < recorded.position < run.request.position
        and recorded.cause.correlation == run.request.cause.correlation
        for recorded in history.events
    )
