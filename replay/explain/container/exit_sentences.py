"""Explains why a run of a container ended, in one or two sentences. The person or the cause comes first.

It distinguishes a request, a lack of memory, a signal from elsewhere, a crash, and a failure of the host. The
container's current state is described in state_sentences.py.
"""

from __future__ import annotations

import msgspec

from engine.aggregates.container import events as c
from engine.aggregates.decider import Recorded
from engine.clock import SECOND_NS
from replay.explain.container.host_events import HostNews
from replay.explain.container.runs import Run, asked_to_end
from replay.explain.container.start_error_sentences import start_reason
from replay.output.event_sentences import exit_words, signal_name
from replay.output.local_time import LocalTime, duration
from replay.output.people import is_person, person

SIGKILL = 9
CRASHES = {
    4: "an illegal instruction",
    5: "a trap",
    6: "its program gave up with an abort",
    7: "a bus error",
    8: "an arithmetic error, such as a division by zero",
    11: "a segmentation fault",
    31: "a system call that is not allowed",
}
"""Signals that the kernel sends to a program for its own errors."""
NEAR_LIMIT = 0.9
LIMITS = {13: "it wrote to a closed pipe or socket", 24: "its CPU time was used up", 25: "a file grew too large"}
"""Other signals that the kernel sends."""
MEMORY_NEWS_NS = 10 * SECOND_NS
"""A lack of memory explains an end that follows within this time."""


class Ending(msgspec.Struct, frozen=True, kw_only=True):
    """at: the time (ns). failure: the end was not wanted. with_host: the host or the engine failed, and the container
    ended with it."""

    text: str
    at: int
    failure: bool
    with_host: bool = False


class Formatter(msgspec.Struct, frozen=True):
    """The container's name and the reader's time, as the sentences need them. log_end: the time (ns) of the last event
    of a log that no longer grows, else 0. The present is unknown with such a log."""

    name: str
    times: LocalTime
    log_end: int = 0

    def now(self, present: str, past: str) -> str:
        """Return the first text, or the second for a log that has ended: `was paused when the log ends, at ...`."""
        return f"{past} when the log ends, {self.times.at(self.log_end)}" if self.log_end else present

    def running(self, since: int, *, again: bool = False) -> str:
        """Return `has been running since 03:12:04 CET`."""
        more, when = " again" * again, self.times.since(since)
        past = self.now("", f"was running{more}")
        return f"{past} (since {when})" if past else f"has been running{more} since {when}"


def ending(run: Run, news: HostNews, formatter: Formatter) -> Ending:
    """Explain the end of a run. The run must have one."""
    if run.exited is None:
        return _failed_start(run, news, formatter)
    exited, asked = run.exited, asked_to_end(run)
    if asked is not None and (not exited.lost or isinstance(asked.event, c.ContainerRemoveRequested)):
        wanted = _as_asked(run, exited, asked, news, formatter)
        if not _failed_while_stopping(run, exited, asked):
            return wanted
        who, when = person(asked.cause.actor), formatter.times.at(asked.time_ns)
        text = f"{_by_itself(run, exited, formatter).text} {who} had asked it to stop {when}."
        return Ending(text=text, at=wanted.at, failure=True)
    if exited.lost:
        return _lost(run, exited, news, formatter)
    return _by_itself(run, exited, formatter)


def _failed_while_stopping(run: Run, exited: c.ContainerExited, asked: Recorded) -> bool:
    if not isinstance(asked.event, c.ContainerStopRequested) or exited.signal == asked.event.signal:
        return False
    shortage = run.last(c.ContainerOutOfMemory)
    starved = _short_of_memory(run, exited) and (shortage is None or shortage.position > asked.position)
    return starved or exited.signal in CRASHES


def _as_asked(run: Run, exited: c.ContainerExited, asked: Recorded, news: HostNews, formatter: Formatter) -> Ending:
    who, when, name = person(asked.cause.actor), formatter.times.at(asked.time_ns), formatter.name
    match asked.event:
        case c.ContainerStopRequested(shutdown=True):
            again = news.started_again
            if again is not None and again.rebooted:
                text = f"The host was shut down {when}, and {name} was stopped with it."
            else:
                text = f"The engine was stopped {when}, and {name} with it."
            text += _killed_late(run, asked.event, exited)
        case c.ContainerStopRequested() as stop:
            text = f"{who} {'restarted' if stop.restart else 'stopped'} {name} {when}."
            text += _killed_late(run, stop, exited) or _last_code(exited, stop.signal)
        case c.ContainerCheckpointRequested(checkpoint=saved):
            text = f"{who} stopped {name} {when} for the checkpoint {saved.name}."
        case c.ContainerKillRequested(ends=True):
            text = f"{who} killed {name} {when} (exit code {exit_words(exited.exit_code)})."
        case c.ContainerKillRequested() as kill:
            signal = signal_name(kill.signal)
            text = f"{who} sent {name} {signal} {when}, and it ended (exit code {exited.exit_code})."
        case _:
            text = f"{who} removed {name} by force {when} while it was running."
    return Ending(text=text, at=exited.at, failure=False)


def _killed_late(run: Run, stop: c.ContainerStopRequested, exited: c.ContainerExited) -> str:
    """Describe a stop that exceeded its timeout."""
    overdue = [
        one
        for one in run.before_end
        if isinstance(one.event, c.ContainerKillRequested) and one.event.ends and not is_person(one.cause.actor)
    ]
    if not overdue or exited.exit_code != 128 + SIGKILL:
        return ""
    if 0 < stop.deadline <= stop.at:
        return " It was given no time to end, so it was killed (exit code 137)."
    waited = duration(max(0, stop.deadline - stop.at)) if stop.deadline else "some time"
    return f" It did not end within {waited} of {signal_name(stop.signal)}, so it was killed (exit code 137)."


def _last_code(exited: c.ContainerExited, signal: int) -> str:
    if exited.exit_code in (0, 128 + signal):
        return ""
    return f" Its program ended with exit code {exit_words(exited.exit_code)}."


def _lost(run: Run, exited: c.ContainerExited, news: HostNews, formatter: Formatter) -> Ending:
    """Explain an exit that was not observed."""
    started, name = news.started, formatter.name
    unknown = "Its exit code is not known."
    began_before = started is not None and run.request.position < news.started_position
    if started is not None and began_before and started.rebooted:
        if not started.crashed:
            text = f"The host was restarted{_at(started.seen_at, formatter)}, and {name} ended with it."
        else:
            text = f"The host went down{_at(started.seen_at, formatter)} without a shutdown, and {name} with it."
        return Ending(text=text, at=started.seen_at or exited.at, failure=True, with_host=started.crashed)
    if began_before or news.supervisor_lost is not None:
        at = news.supervisor_lost.at if news.supervisor_lost is not None else exited.at
        text = f"{name} ended {formatter.times.at(at)} because the engine's supervisor process had died. {unknown}"
        return Ending(text=text, at=at, failure=True, with_host=True)
    text = (
        f"{name} was no longer running {formatter.times.at(exited.at)}: the host or the engine had gone down. {unknown}"
    )
    return Ending(text=text, at=exited.at, failure=True)


def _at(seen_at: int, formatter: Formatter) -> str:
    return f" {formatter.times.at(seen_at)}" if seen_at else ""


def _by_itself(run: Run, exited: c.ContainerExited, formatter: Formatter) -> Ending:
    name, when, code = formatter.name, formatter.times.at(run.ended_at), exited.exit_code
    # A shell or an init process converts the signal of its child to an exit code.
    signal = exited.signal or (code - 128 if 128 < code < 128 + 65 else 0)
    by_child = exited.signal == 0
    failure = True
    if _short_of_memory(run, exited):
        text = _out_of_memory(run, exited, formatter, killed=signal == SIGKILL and not by_child)
    elif signal == SIGKILL and by_child:
        text = f"{name} failed {when}: a process inside it was killed, and its program ended with exit code 137."
    elif signal == SIGKILL and exited.signal is None:
        text = f"{name} was killed {when} (exit code 137), and not through the engine."
    elif signal == SIGKILL and run.state.host.pid_mode.startswith("container:"):
        text = f"{name} was killed {when} (exit code 137), with the owner of its pid namespace or by a process."
    elif signal == SIGKILL:
        text = f"A process on the host killed {name} {when} with SIGKILL, outside the engine (exit code 137)."
    elif signal and by_child and not run.state.host.init:
        usual = f"which usually means {signal_name(signal)} in a program that it ran"
        text = f"{name} failed {when}: its own program ended with exit code {code}, {usual}."
    elif signal in LIMITS:
        text = f"{name} was ended by {signal_name(signal)} {when} (exit code {code}): {LIMITS[signal]}."
    elif signal in CRASHES:
        text = f"{name} crashed {when}: {CRASHES[signal]} ({signal_name(signal)}, exit code {code})."
    elif signal:
        sender = "a process on the host or in the container sent it, not the engine"
        text = f"{name} was ended by {signal_name(signal)} {when} (exit code {code}): {sender}."
    elif code == 0:
        text, failure = f"{name} finished {when}: its program was done (exit code 0).", False
    else:
        text = f"{name} failed {when}: its own program ended with exit code {exit_words(code)}."
    return Ending(text=text, at=run.ended_at, failure=failure)


def _short_of_memory(run: Run, exited: c.ContainerExited) -> bool:
    """Return whether a lack of memory explains the exit. A process that was killed long before does not."""
    if not exited.oom_killed or exited.exit_code == 0:
        return False
    shortage = run.last(c.ContainerOutOfMemory)
    if exited.exit_code == 128 + SIGKILL or shortage is None:
        return True
    return exited.at - shortage.time_ns <= MEMORY_NEWS_NS


def _out_of_memory(run: Run, exited: c.ContainerExited, formatter: Formatter, *, killed: bool) -> str:
    limit, when, name = run.state.host.memory, formatter.times.at(run.ended_at), formatter.name
    parent = run.state.host.cgroup_parent
    around = f"The host{f' or the cgroup {parent}' if parent else ''} ran out of memory {when}"
    if 0 < exited.memory_peak_bytes < NEAR_LIMIT * limit:
        used = f"which had used {size(exited.memory_peak_bytes)} of its limit of {size(limit)}"
        victim = name if killed else f"a process in {name}"
        return f"{around}, and the kernel killed {victim}, {used} (exit code {exited.exit_code})."
    if limit:
        cause = f"{name} ran out of memory {when}: it used all of its limit of {size(limit)}"
        if killed:
            return f"{cause}, and the kernel killed it (exit code 137)."
    else:
        cause = around
        if killed:
            return f"{cause}, and the kernel killed {name}, which has no limit of its own (exit code 137)."
    return f"{cause}. The kernel killed a process in {name}, and its program ended with exit code {exited.exit_code}."


def size(amount: int) -> str:
    """Format a size as for `docker run -m`: `64 MiB`."""
    for unit, factor in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if amount >= factor:
            return f"{amount / factor:.4g} {unit}"
    return f"{amount} bytes"


def _failed_start(run: Run, news: HostNews, formatter: Formatter) -> Ending:
    failed = run.last(c.ContainerStartFailed)
    assert failed is not None, "the run has an end"
    assert isinstance(failed.event, c.ContainerStartFailed)
    reason = start_reason(failed.event.error, failed.event.exit_code, news.port_holder, failed.event.port_program)
    text = f"{formatter.name} could not be started {formatter.times.at(run.ended_at)}: {reason}."
    return Ending(text=text, at=run.ended_at, failure=True)
