"""Lists the failures in a part of the log, each in a sentence as from `replay why`.

The restarts of one loop are one failure. So is a failure of the host with all containers that ended by it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import attrgetter

from msgspec.structs import replace

from engine.aggregates.container import events as c
from engine.aggregates.decider import Recorded
from engine.aggregates.image import transfer
from engine.aggregates.system import daemon
from engine.gocompat.units import human_size
from replay.explain.container.exit_sentences import Formatter
from replay.explain.container.host_events import news_among
from replay.explain.container.runs import LONG_RUN_NS, Past, Run, asked_to_end, past_of
from replay.explain.container.state_sentences import Verdict, earlier_restarts, verdict
from replay.explain.explanation import FAILURES_MAX, Failure
from replay.explain.refusals import KINDS, refused
from replay.log.reader import Log, LogReader
from replay.output.local_time import LocalTime
from replay.output.people import as_sentences, person
from replay.output.to_plain import with_short_ids

REFUSALS_MAX = 10
"""Refused clients must not push the failures of containers out of the list."""
NAMES_MAX = 8
_TROUBLES = c.ContainerExited | c.ContainerStartFailed | c.ContainerHealthReported | c.ContainerOutOfMemory


def suspects(reader: LogReader, first: int) -> Iterator[Recorded]:
    """Yield the events from a position on that `failures` needs, which are few even on a busy host."""
    refusing, latest = False, 0
    for each in reader.events(after=first - 1, kinds=("daemon", "conditions", *KINDS)):
        refusing = refusing or each.kind == "refusal"
        sequel = refusing and isinstance(each.event, c.ContainerCreated)
        bad = isinstance(each.event, _TROUBLES) and _is_bad(each)
        if not latest or sequel or bad or each.kind in ("daemon", "refusal", "transfer"):
            latest = each.position
            yield each
    if latest:
        yield from reader.events(after=max(latest, reader.head - 1))


def failures(
    log: Log, events: Sequence[Recorded], network_name: Callable[[str], str], *, log_end: int = 0
) -> tuple[Failure, ...]:
    """Return the failures among consecutive events, newest first. log: also has the events before them. log_end: see
    Formatter."""
    if not events:
        return ()
    first, last = events[0].position, events[-1].position
    host = {each.position: each for each in _of_host(events)}
    taken_along: dict[int, list[str]] = {}
    found: dict[int, Failure] = {}
    """By position: a loop that goes on is the failure of its last run, and also of the container as it is."""
    news = partial(news_among, log, [each for each in events if each.kind == "daemon"])
    streams = {each.stream: each.position for each in events if isinstance(each.event, _TROUBLES) and _is_bad(each)}
    for stream in sorted(streams, key=streams.__getitem__, reverse=True):
        if len(found) >= FAILURES_MAX and streams[stream] < sorted(found)[-FAILURES_MAX]:
            break
        for past in _chapters(list(log.history(stream, upto=last)), first):
            formatter = Formatter(past.state.name, LocalTime(past.own[-1].time_ns, yesterday=False), log_end)
            told = verdict(past, news, network_name, formatter)
            cause = max((position for position in host if position < told.position), default=0)
            if told.with_host and cause:
                taken_along.setdefault(cause, []).append(formatter.name)
            elif told.failure and told.position >= first:
                since = _first_failure(past, told)
                first_one = f" Its first failure was {formatter.times.at(since)}." if since else ""
                text = as_sentences(told.text) + first_one
                since_ms = (since or told.at) / 1e6
                time_ms = told.at / 1e6
                found[told.position] = Failure(position=told.position, time_ms=time_ms, since_ms=since_ms, text=text)
    for position, failure in host.items():
        names = taken_along.get(position, [])
        found[position] = replace(failure, text=f"{failure.text}.{_with_it(names)}")
    found.update((each.position, each) for each in (*_refused(events), *_full_disks(events), *_pulls(events)))
    return tuple(sorted(found.values(), key=attrgetter("time_ms"), reverse=True)[:FAILURES_MAX])


def _refused(events: Sequence[Recorded]) -> Iterator[Failure]:
    for each in refused(events)[-REFUSALS_MAX:]:
        first, last = each.first, each.last
        text = each.sentence(LocalTime(last.time_ns, yesterday=False))
        yield Failure(position=last.position, time_ms=last.time_ns / 1e6, since_ms=first.time_ns / 1e6, text=text)


def _full_disks(events: Sequence[Recorded]) -> Iterator[Failure]:
    for recorded in events:
        if isinstance(event := recorded.event, daemon.DiskFilled):
            times = LocalTime(recorded.time_ns, yesterday=False)
            text = f"The disk had only {human_size(event.free_bytes)} left {times.at(event.at)}."
            if users := ", ".join(f"{user.what} ({human_size(user.size)})" for user in event.largest):
                text += f" Most was taken by {with_short_ids(users)}."
            yield Failure(position=recorded.position, time_ms=event.at / 1e6, since_ms=event.at / 1e6, text=text)


def _pulls(events: Sequence[Recorded]) -> list[Failure]:
    """Return the last pull of each reference, if it failed and no refused creation says so already."""
    explained = {refusal.pull_error for refusal in refused(events)}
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


def _first_failure(past: Past, told: Verdict) -> int:
    """Return when (ns) the first run of a restart loop ended; 0 if the verdict is not about a loop."""
    if not any(run.end is not None and run.end.position == told.position for run in past.runs):
        return 0
    loop = past.restarts or earlier_restarts(past)
    first = loop[0].end if loop else None
    return first.time_ns if first is not None and first.position < told.position else 0


def _with_it(names: Sequence[str]) -> str:
    if not names:
        return ""
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return f" {', '.join(sorted(names)[:NAMES_MAX])}{more} ended with it."


def _is_bad(recorded: Recorded) -> bool:
    """Return whether an event may be a failure. The verdict decides."""
    match recorded.event:
        case c.ContainerExited() as exited:
            return exited.exit_code != 0 or exited.lost
        case c.ContainerHealthReported() as health:
            return health.status.value == "unhealthy"
        case _:
            return True


def _chapters(own: Sequence[Recorded], first: int) -> Iterator[Past]:
    """Yield the parts of a container's past, from a position on, that have a verdict of their own. A part ends with a
    restart loop, with a run that was not restarted, or with the last event."""
    runs = past_of(own).runs
    for run, following in zip(runs, (*runs[1:], None), strict=True):
        if following is None:
            if run.end is None or run.end.position >= first:
                yield past_of(own)
        elif run.end is not None and run.end.position >= first and not _is_loop(run, following):
            # With the start that ended a loop, but without the events of that run.
            started = following.last(c.ContainerStarted) if run.restart is not None else None
            limit = following.request.position - 1 if started is None else started.position
            yield past_of([each for each in own if each.position <= limit])


def _is_loop(run: Run, following: Run) -> bool:
    """Return whether the restart policy started a run that soon failed as well."""
    failed = following.end is not None and asked_to_end(following) is None
    return run.restart is not None and failed and following.length_ns < LONG_RUN_NS


def _of_host(events: Sequence[Recorded]) -> Iterator[Failure]:
    """Yield the failures of host and engine. The caller adds the containers that ended by them."""
    for recorded in events:
        times = LocalTime(recorded.time_ns, yesterday=False)
        match recorded.event:
            case daemon.DaemonStarted(crashed=True, rebooted=True, seen_at=seen_at):
                text = (
                    f"The host went down{' ' * bool(seen_at)}{times.at(seen_at) if seen_at else ''} without a shutdown"
                )
            case daemon.DaemonStarted(crashed=True, at=at, seen_at=seen_at):
                seen = f" (last sign of life {times.at(seen_at)})" if seen_at else ""
                text = f"The engine had crashed or was killed; it was started again {times.at(at)}{seen}"
            case daemon.SupervisorLost(at=at):
                text = f"The engine's supervisor process died {times.at(at)}"
            case _:
                continue
        time_ms = recorded.time_ns / 1e6
        yield Failure(position=recorded.position, time_ms=time_ms, since_ms=time_ms, text=text)
