"""Lists the failures in a part of a host's log, each described in the same words as `replay why` uses.

A restart loop counts as one failure. A failure of the host also counts as one, together with all the containers that it
ended.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter

from msgspec.structs import replace

from engine.aggregates.container import events as c
from engine.aggregates.container.restart import DELAY_MS_MIN, STEADY_RUN_NS
from engine.aggregates.decider import Recorded
from engine.aggregates.image import transfer
from engine.aggregates.system import daemon
from engine.lib.gocompat.units import human_size
from engine.lib.printable import abridged
from replay.explain.container.exit_sentences import Formatter, ending, last_health_check, shortage_verb, went_down
from replay.explain.container.host_events import host_events_among
from replay.explain.container.orchestrated import name_in_sentences, series_of, slot_of
from replay.explain.container.runs import (
    LONG_RUN_NS,
    ContainerHistory,
    Run,
    end_request,
    history_of,
    unhealthy_restart,
    unhealthy_since,
)
from replay.explain.container.state_sentences import HostEventsAround, Verdict, earlier_restarts, verdict
from replay.explain.disk import shortage
from replay.explain.explanation import FAILURES_MAX, Failure
from replay.explain.refusals import KINDS, refused
from replay.log.reader import Log, LogReader
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, is_person, person
from replay.output.to_plain import with_short_ids

REFUSALS_MAX = 10
"""Refused clients must not push the failures of containers out of the list."""
NAMES_MAX = 8
LOOP_RUNS_MIN = 3
_TROUBLES = (
    c.ContainerExited
    | c.ContainerStartFailed
    | c.ContainerHealthReported
    | c.ContainerOutOfMemory
    | c.ContainerNetworkLost
)


def suspects(reader: LogReader, first: int) -> Iterator[Recorded]:
    """Yield the events from position `first` on that may be needed to list a host's failures.

    This is a filter for the input of `failures`. With it, the caller need not keep the whole range in memory.
    """
    has_refusals = False
    latest = 0
    for recorded in reader.events(after=first - 1, kinds=("daemon", "conditions", "disk", *KINDS)):
        has_refusals = has_refusals or recorded.kind == "refusal"
        may_clear_refusal = has_refusals and isinstance(recorded.event, c.ContainerCreated)
        is_needed = may_clear_refusal or _is_suspect(recorded) or _created_slot(recorded)
        if not latest or is_needed or recorded.kind in ("daemon", "disk", "refusal", "transfer"):
            latest = recorded.position
            yield recorded
    if latest:
        yield from reader.events(after=max(latest, reader.head - 1))


def failures(
    log: Log, events: Sequence[Recorded], network_name: Callable[[str], str], *, log_end: int = 0
) -> tuple[Failure, ...]:
    """Return what went wrong on a host during a range of its log, newest first, at most `FAILURES_MAX` failures.

    Args:
        log: The host's log. A container's earlier events are read from it.
        events: All events of the range, or those that the function `suspects` has selected from it.
        network_name: Returns the name for a network's id.
        log_end: The time (ns) of the last event of a log that no longer grows, else 0.
    """
    if not events:
        return ()
    first = events[0].position
    last = events[-1].position
    host = {failure.position: failure for failure in _host_failures(events)}
    ended_with_host: dict[int, list[str]] = {}
    by_position: dict[int, Failure] = {}
    """The failures by position: a loop that goes on is the failure of its last run, and also of the container."""
    series: dict[str, list[Failure]] = {}
    """The failures of each member of a pod, allocation or service, newest first. They are listed as one."""
    events_around = partial(host_events_among, log, [recorded for recorded in events if recorded.kind == "daemon"])
    streams = {recorded.stream: recorded.position for recorded in events if _is_suspect(recorded)}
    slots = {recorded.stream: slot for recorded in events if (slot := _created_slot(recorded))}
    for stream in sorted(streams, key=streams.__getitem__, reverse=True):
        if len(by_position) >= FAILURES_MAX and streams[stream] < sorted(by_position)[-FAILURES_MAX]:
            break  # The list is full of newer failures.
        if len(series.get(slots.get(stream, ""), ())) >= FAILURES_MAX:
            continue  # A failing service leaves thousands of containers a day.
        own: dict[int, Failure] = {}
        whole = history_of(list(log.history(stream, upto=last)))
        for history in _episodes(whole, first):
            name = name_in_sentences(history.state)
            run_end = whole.runs[len(history.runs) - 1].ended_at
            times = LocalTime(history.events[-1].time_ns, yesterday=False)
            formatter = Formatter(name, times, log_end, run_end, is_past=history is not whole)
            result = verdict(history, events_around, network_name, formatter)
            cause = max((position for position in host if position < result.position), default=0)
            if result.with_host and cause:
                ended_with_host.setdefault(cause, []).append(formatter.name)
            elif result.failure and result.position >= first:
                own[result.position] = _container_failure(history, result, events_around, formatter)
        troubles = (*_past_troubles(whole, first, set(own)), *_loop_without_error(whole, first))
        own.update((failure.position, failure) for failure in troubles)
        if own and (member := series_of(whole.state)):
            series.setdefault(member, []).append(own[max(own)])
            if len(series[member]) > 1:
                continue
        by_position.update(own)
    by_position.update((members[0].position, _with_earlier(members)) for members in series.values())
    for position, failure in host.items():
        names = ended_with_host.get(position, [])
        by_position[position] = replace(failure, text=f"{failure.text}.{_casualties_sentence(names)}")
    for find in (_refusal_failures, _disk_failures, shortage, _pull_failures):
        by_position.update((failure.position, failure) for failure in find(events))
    return tuple(sorted(by_position.values(), key=attrgetter("time_ms"), reverse=True)[:FAILURES_MAX])


def _container_failure(
    history: ContainerHistory, result: Verdict, events_around: HostEventsAround, formatter: Formatter
) -> Failure:
    text = as_sentences(result.text)
    since = result.at
    if loop := _loop_of(history, result):
        first, _ = loop
        assert first.end is not None, "it was restarted"
        since = first.ended_at
        beginning = ending(first, events_around(first.end.position), formatter)
        exit_codes = {run.exited and run.exited.exit_code for run in loop}
        if len(exit_codes) > 1:
            text += f" It began differently: {beginning.text}"
        else:
            text += f" Its first failure was {formatter.times.at(since)}."
    return Failure(position=result.position, time_ms=result.at / 1e6, since_ms=since / 1e6, text=text)


def _past_troubles(history: ContainerHistory, first: int, explained: set[int]) -> Iterator[Failure]:
    """Yield the latest unhealthy period and the latest lack of memory of the runs that have no other failure.

    Args:
        history: The whole history of a container.
        first: The first position that counts.
        explained: The positions of its failures that are listed with a verdict.
    """
    name = name_in_sentences(history.state)
    latest: dict[type, tuple[Run, Recorded]] = {}
    for run in history.runs:
        is_crash = run.end is not None and _is_bad(run.end) and not run.is_lost and end_request(run) is None
        if is_crash or unhealthy_restart(run) or any(recorded.position in explained for recorded in run.events):
            continue
        for recorded in run.before_end:
            is_trouble = isinstance(recorded.event, c.ContainerHealthReported | c.ContainerOutOfMemory)
            if is_trouble and _is_bad(recorded) and recorded.position >= first:
                latest[type(recorded.event)] = run, recorded
    for run, recorded in latest.values():
        times = LocalTime(recorded.time_ns, yesterday=False)
        if isinstance(recorded.event, c.ContainerOutOfMemory):
            since = recorded
            verb = shortage_verb(run.state.host)
            text = f"The kernel {verb} a process in {name} for lack of memory {times.at(since.time_ns)}."
        else:
            until_then = replace(run, events=run.events[: run.events.index(recorded) + 1])
            since = unhealthy_since(until_then) or recorded
            text = f"{name} became unhealthy {times.at(since.time_ns)}: {last_health_check(until_then)}."
        yield Failure(position=recorded.position, time_ms=since.time_ns / 1e6, since_ms=since.time_ns / 1e6, text=text)


def _loop_without_error(history: ContainerHistory, first: int) -> Iterator[Failure]:
    """Yield the latest restart loop with exit code 0, such as that of a server which puts itself in the background."""
    series = (list(runs) for is_futile, runs in groupby(reversed(history.runs), _is_futile) if is_futile)
    loop = next((runs for runs in series if len(runs) >= LOOP_RUNS_MIN), None)
    if loop is None:
        return
    newest, *_, oldest = loop
    if newest.end is None or newest.end.position < first:
        return
    times = LocalTime(newest.ended_at, yesterday=False)
    period = f"from {times.since(oldest.ended_at)} to {times.since(newest.ended_at)}"
    text = (
        f"{name_in_sentences(history.state)} was in a restart loop {period}: "
        f"its program ended with exit code 0 right after its start, {len(loop)} times in a row."
    )
    yield Failure(
        position=newest.end.position, time_ms=newest.ended_at / 1e6, since_ms=oldest.ended_at / 1e6, text=text
    )


def _is_futile(run: Run) -> bool:
    """Return whether a run ended by itself with exit code 0, so soon that its restart policy backs off."""
    has_finished = run.exit is not None and not _is_bad(run.exit) and end_request(run) is None
    return has_finished and run.restart is not None and run.length_ns < STEADY_RUN_NS


def _with_earlier(series: Sequence[Failure]) -> Failure:
    """Add the failures of a member's earlier containers to that of its newest."""
    newest = series[0]
    if len(series) == 1:
        return newest
    since_ms = series[-1].time_ms
    when = LocalTime(round(newest.time_ms) * 10**6, yesterday=False).since(round(since_ms) * 10**6)
    when += ", and possibly before" if len(series) == FAILURES_MAX else ""
    return replace(newest, since_ms=since_ms, text=f"{newest.text} It has failed {len(series)} times since {when}.")


def _refusal_failures(events: Sequence[Recorded]) -> Iterator[Failure]:
    for group in refused(events)[-REFUSALS_MAX:]:
        first = group.first
        last = group.last
        text = group.sentence(LocalTime(last.time_ns, yesterday=False))
        yield Failure(position=last.position, time_ms=last.time_ns / 1e6, since_ms=first.time_ns / 1e6, text=text)


def _disk_failures(events: Sequence[Recorded]) -> Iterator[Failure]:
    for recorded in events:
        if isinstance(event := recorded.event, daemon.DiskFilled):
            times = LocalTime(recorded.time_ns, yesterday=False)
            text = f"The disk had only {human_size(event.free_bytes)} left {times.at(event.at)}."
            if users := ", ".join(f"{user.what} ({human_size(user.size)})" for user in event.largest):
                text += f" Most was taken by {with_short_ids(users)}."
            yield Failure(position=recorded.position, time_ms=event.at / 1e6, since_ms=event.at / 1e6, text=text)


def _pull_failures(events: Sequence[Recorded]) -> list[Failure]:
    """Return the last pull of each reference, if it failed and no refusal says so already."""
    explained = {text for group in refused(events) for text in (group.pull_error, group.refusal.message.rstrip("."))}
    begun: dict[str, tuple[str, str]] = {}
    failed: dict[str, Failure] = {}
    for recorded in events:
        match recorded.event:
            case transfer.TransferBegun(kind="pull", reference=reference):
                begun[recorded.stream] = reference, person(recorded.cause.actor)
                failed.pop(reference, None)
            case transfer.TransferFailed(error=error) | transfer.TransferInterrupted(error=error):
                if recorded.stream in begun and error != transfer.CANCELLED and error.rstrip(".") not in explained:
                    reference, who = begun[recorded.stream]
                    when = LocalTime(recorded.time_ns, yesterday=False).at(recorded.time_ns)
                    text = as_sentences(f"{who} could not pull {reference} {when}: {error.rstrip('.')}.")
                    time_ms = recorded.time_ns / 1e6
                    failed[reference] = Failure(
                        position=recorded.position, time_ms=time_ms, since_ms=time_ms, text=text
                    )
    return list(failed.values())[-REFUSALS_MAX:]


def _loop_of(history: ContainerHistory, result: Verdict) -> tuple[Run, Run] | None:
    """Return the first and the last run of the restart loop that a verdict is about, if it is about one."""
    last = next((run for run in history.runs if run.end is not None and run.end.position == result.position), None)
    loop = history.restarts or earlier_restarts(history)
    if last is None or not loop or loop[0].request.position >= last.request.position:
        return None
    return loop[0], last


def _casualties_sentence(names: Sequence[str]) -> str:
    if not names:
        return ""
    return f" {abridged(sorted(set(names)), NAMES_MAX)} ended with it."


def _created_slot(recorded: Recorded) -> str:
    return slot_of(recorded.event.config) if isinstance(recorded.event, c.ContainerCreated) else ""


def _is_suspect(recorded: Recorded) -> bool:
    """Return whether an event is a reason to examine the history of its container."""
    match recorded.event:
        case c.ContainerRestartScheduled(delay_ms=delay_ms):
            return delay_ms > DELAY_MS_MIN
        case c.ContainerStopRequested() as stop:
            return stop.timed_out or stop.unhealthy_restart > 0
        case event:
            return isinstance(event, _TROUBLES) and _is_bad(recorded)


def _is_bad(recorded: Recorded) -> bool:
    """Return whether an event may be a failure. The verdict decides."""
    match recorded.event:
        case c.ContainerExited() as exited:
            return exited.exit_code != 0 or exited.lost
        case c.ContainerHealthReported() as health:
            return health.status.value == "unhealthy"
        case _:
            return True


def _episodes(history: ContainerHistory, first: int) -> Iterator[ContainerHistory]:
    """Yield the parts of a container's history, from a position on, that have a verdict of their own.

    A part ends with a restart loop, with a run that was not restarted, or with the last event. If a loop ends well, its
    last failure ends a part too.
    """
    events = history.events
    runs = history.runs
    last_failure: tuple[Run, Run] | None = None
    for run, following in zip(runs, (*runs[1:], None), strict=True):
        if run.end is not None and run.end.position < first:
            continue
        has_failed = run.end is not None and _is_bad(run.end)
        if following is not None and _is_loop(run, following):
            last_failure = (run, following) if has_failed else last_failure
            continue
        if last_failure is not None and not has_failed and unhealthy_restart(run) is None:
            yield _history_until(events, *last_failure)
        last_failure = None
        if following is None:
            yield history
        elif has_failed or end_request(run) is not None:
            yield _history_until(events, run, following)


def _history_until(events: Sequence[Recorded], run: Run, following: Run) -> ContainerHistory:
    """Return the history up to the end of a run, and the start by its restart policy, if there was one."""
    started = following.last(c.ContainerStarted) if _is_restarted_by_policy(run, following) else None
    limit = following.request.position - 1 if started is None else started.position
    return history_of([recorded for recorded in events if recorded.position <= limit])


def _is_loop(run: Run, following: Run) -> bool:
    """Return whether a run and the next, which the restart policy started, both soon ended by themselves."""
    if (restart := unhealthy_restart(following)) and isinstance(restart.event, c.ContainerStopRequested):
        return restart.event.unhealthy_restart > 1 and following.end is not None
    failed = following.end is not None and end_request(following) is None
    stands_alone = any(candidate.is_lost or candidate.length_ns > LONG_RUN_NS for candidate in (run, following))
    return _is_restarted_by_policy(run, following) and failed and not stands_alone


def _is_restarted_by_policy(run: Run, following: Run) -> bool:
    """Return whether the scheduled restart took place. A person can start the container before it is due."""
    return run.restart is not None and not is_person(following.request.cause.actor)


def _host_failures(events: Sequence[Recorded]) -> Iterator[Failure]:
    """Yield the failures of host and engine. The caller adds the containers that ended by them."""
    for recorded in events:
        times = LocalTime(recorded.time_ns, yesterday=False)
        match recorded.event:
            case daemon.DaemonStarted(crashed=True, rebooted=True, seen_at=seen_at):
                text = went_down(seen_at, times)
            case daemon.DaemonStarted(crashed=True, at=at, seen_at=seen_at):
                seen = f" (last sign of life {times.at(seen_at)})" if seen_at else ""
                text = f"The engine had crashed or was killed; it was started again {times.at(at)}{seen}"
            case daemon.SupervisorLost(at=at):
                text = f"The engine's supervisor process died {times.at(at)}"
            case _:
                continue
        time_ms = recorded.time_ns / 1e6
        yield Failure(position=recorded.position, time_ms=time_ms, since_ms=time_ms, text=text)
