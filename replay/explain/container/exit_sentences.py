"""Explains why a run of a container ended, in one or two sentences. The person or the cause comes first.

It distinguishes a request, a lack of memory, a signal from elsewhere, a crash, and a failure of the host. The
container's current state is described in state_sentences.py.
"""

from functools import partial

import msgspec

from engine.aggregates.container import events as c
from engine.aggregates.decider import Event, Recorded
from engine.aggregates.system.daemon import SURVIVORS_ACTOR, TEARDOWN_ACTOR
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.health import EXACT_STREAK_MAX
from engine.aggregates.values.container.security import time_limit_ns
from engine.lib.clock import SECOND_NS
from replay.explain.container.host_events import HostEvents
from replay.explain.container.runs import (
    Run,
    asks_to_end,
    deciding_health_check,
    end_request,
    is_restarted_for_network,
    unhealthy_restart,
)
from replay.explain.container.start_error_sentences import start_reason, without_preamble
from replay.output.event_sentences import describe_exit_code, signal_in, signal_name
from replay.output.local_time import LocalTime, duration
from replay.output.people import is_person, person

SIGKILL = 9
CRASHES = {
    4: "an illegal instruction",
    5: "a trap",
    6: "its program aborted",
    7: "a bus error",
    8: "an arithmetic error, such as a division by zero",
    11: "a segmentation fault",
    31: "a system call that is not allowed",
}
"""Signals that the kernel sends to a program for its own errors."""
NEAR_LIMIT = 0.9
NEAR_CPU_LIMIT = 0.5
"""The kernel counts whole ticks for `--ulimit cpu`, so the measured time can be well below the limit."""
OUTPUT_LENGTH_MAX = 80
_KERNEL_SIGNAL_CAUSES = {
    13: "it wrote to a closed pipe or socket",
    24: "its CPU time was used up",
    25: "a file grew too large",
}
"""Other signals that the kernel sends."""
OOM_WINDOW_NS = 10 * SECOND_NS
"""A lack of memory explains an end that follows within this time."""


class Ending(msgspec.Struct, frozen=True, kw_only=True):
    """Why a run ended.

    Attributes:
        at: The time of the end, in ns.
        failure: Something went wrong. For example, the program crashed, or the engine stopped it at a limit.
        with_host: The run is known to have ended because the host crashed or the engine's supervisor process died.
        mentions: The types of events that `text` already describes, so that the explanation does not list them again.
    """

    text: str
    at: int
    failure: bool
    with_host: bool = False
    mentions: tuple[type[Event], ...] = ()


class Formatter(msgspec.Struct, frozen=True):
    """Writes the parts of a sentence that depend on the container's name and on the reader's time.

    Attributes:
        log_end: The time (ns) of the last event if no engine writes to the log any more, else 0. Such a log cannot tell
            the container's current state, so sentences use the past tense.
        run_end: If an earlier moment is explained, at which the container was running: the time (ns) at which that run
            later ended. Otherwise 0.
        is_past: An earlier moment is explained, and the container has later events.
    """

    name: str
    times: LocalTime
    log_end: int = 0
    run_end: int = 0
    is_past: bool = False

    def tense(self, present: str, past: str) -> str:
        """Return `present`, or `past` if no engine writes to the log any more.

        `past` is followed by the time of the last event: `was paused when the log ends, at 03:12:04 CET`.
        """
        return f"{past} when the log ends, {self.times.at(self.log_end)}" if self.log_end else present

    def running(self, since: int, *, again: bool = False) -> str:
        """Say since when the container has been running, as in `has been running since 03:12:04 CET`.

        The phrase is in the past tense if the run is known to have ended later, or if the log no longer grows.
        """
        more = " again" if again else ""
        when = self.times.since(since)
        if self.run_end:
            return f"ran{more} from {when} until {self.times.since(self.run_end)}"
        past = self.tense("", f"was running{more}")
        return f"{past} (since {when})" if past else f"has been running{more} since {when}"


def ending(run: Run, host_events: HostEvents, formatter: Formatter) -> Ending:
    """Explain why a run of a container ended. The run must have exited, or failed to start."""
    if run.exited is None:
        return _failed_start(run, host_events, formatter)
    exited = run.exited
    request = end_request(run)
    if request is not None and (not exited.lost or isinstance(request.event, c.ContainerRemoveRequested)):
        requested = _requested_ending(run, exited, request, host_events, formatter)
        if not _failed_after(request, run, exited):
            return requested
        who = person(request.cause.actor)
        when = formatter.times.at(request.time_ns)
        crash = _spontaneous_ending(run, exited, formatter)
        event = request.event
        action = f"sent it {signal_name(event.signal)}" if isinstance(event, c.ContainerKillRequested) else ""
        text = f"{crash.text} {who} had {action or 'asked it to stop'} {when}."
        return Ending(text=text, at=requested.at, failure=True, mentions=crash.mentions)
    if exited.lost:
        return _unobserved_ending(run, exited, host_events, formatter)
    return _spontaneous_ending(run, exited, formatter)


def _failed_after(request: Recorded, run: Run, exited: c.ContainerExited) -> bool:
    """Return whether the process ended in a way that the request had not asked for."""
    event = request.event
    if not isinstance(event, c.ContainerStopRequested | c.ContainerKillRequested) or exited.signal == event.signal:
        return False
    if isinstance(event, c.ContainerKillRequested):
        if event.ends or exited.exit_code in (0, 128 + event.signal):
            return False
        if not asks_to_end(event):
            return True
    shortage = run.last(c.ContainerOutOfMemory)
    ran_out_of_memory = _short_of_memory(run, exited) and (shortage is None or shortage.position > request.position)
    return ran_out_of_memory or exited.signal in CRASHES


def _requested_ending(
    run: Run, exited: c.ContainerExited, request: Recorded, host_events: HostEvents, formatter: Formatter
) -> Ending:
    who = person(request.cause.actor)
    when = formatter.times.at(request.time_ns)
    name = formatter.name
    match request.event:
        case c.ContainerStopRequested(shutdown=True):
            text = _shutdown_sentence(request, host_events, name, when)
            text += f" It was stopped after {', '.join(request.event.after)}." if request.event.after else ""
            text += _timeout_sentence(run, request.event, exited)
        case c.ContainerStopRequested(unhealthy_restart=number) as stop if number:
            text = f"The engine restarted {name} {when} because {_restart_reason(run)}."
            text += _timeout_sentence(run, stop, exited)
            mentions = (c.ContainerHealthReported,)
            return Ending(text=text, at=exited.at, failure=True, mentions=mentions)
        case c.ContainerStopRequested(timed_out=True) as stop:
            limit = duration(time_limit_ns(run.state.host))
            text = f"The engine stopped {name} {when} because it had reached its time limit of {limit}."
            return Ending(text=text + _timeout_sentence(run, stop, exited), at=exited.at, failure=True)
        case c.ContainerStopRequested() as stop:
            text = f"{who} {'restarted' if stop.restart else 'stopped'} {name} {when}."
            text += _timeout_sentence(run, stop, exited) or _exit_code_sentence(exited, stop.signal)
        case c.ContainerCheckpointRequested(checkpoint=saved):
            text = f"{who} stopped {name} {when} for the checkpoint {saved.name}."
        case c.ContainerKillRequested(used_bytes=used_bytes) if used_bytes:
            used = size(used_bytes)
            limit = size(run.state.host.limit_bytes)
            text = f"The engine killed {name} {when} because its files took {used}, and --storage-opt size is {limit}."
            return Ending(text=text, at=exited.at, failure=True)
        case c.ContainerKillRequested(cgroups_max=cgroups_max) if cgroups_max:
            text = f"The engine killed {name} {when} because it had more than {cgroups_max:,} cgroups."
            return Ending(text=text, at=exited.at, failure=True)
        case c.ContainerKillRequested(ends=True):
            text = f"{who} killed {name} {when} (exit code {describe_exit_code(exited.exit_code)})."
        case c.ContainerKillRequested() as kill:
            signal = signal_name(kill.signal)
            text = f"{who} sent {name} {signal} {when}, and it ended (exit code {exited.exit_code})."
        case _:
            text = f"{who} removed {name} by force {when} while it was running."
    return Ending(text=text, at=exited.at, failure=False)


def _shutdown_sentence(request: Recorded, host_events: HostEvents, name: str, when: str) -> str:
    if isinstance(request.event, c.ContainerStopRequested) and request.event.resumes:
        return f"`ishmaeld finish-upgrade` stopped {name} {when}, to replace its supervisor."
    if request.cause.actor == TEARDOWN_ACTOR:
        return f"`ishmaeld teardown` stopped {name} {when}."
    if request.cause.actor == SURVIVORS_ACTOR:
        return f"The engine stopped {name} {when} because it had outlived the previous engine, and live-restore is off."
    next_start = host_events.started_again
    if next_start is not None and next_start.rebooted:
        return f"The host was shut down {when}, and {name} was stopped with it."
    return f"The engine was stopped {when}, and {name} with it."


def _timeout_sentence(run: Run, stop: c.ContainerStopRequested, exited: c.ContainerExited) -> str:
    """Describe a stop that exceeded its timeout."""
    overdue = [
        recorded
        for recorded in run.before_end
        if isinstance(recorded.event, c.ContainerKillRequested)
        and recorded.event.ends
        and not is_person(recorded.cause.actor)
    ]
    if not overdue or exited.exit_code != 128 + SIGKILL:
        return ""
    if 0 < stop.deadline <= stop.at:
        return " It was given no time to exit, so it was killed (exit code 137)."
    waited = duration(max(0, stop.deadline - stop.at)) if stop.deadline else "some time"
    return f" It did not end within {waited} of {signal_name(stop.signal)}, so it was killed (exit code 137)."


def _exit_code_sentence(exited: c.ContainerExited, signal: int) -> str:
    if exited.exit_code in (0, 128 + signal):
        return ""
    return f" Its program ended with exit code {describe_exit_code(exited.exit_code)}."


def _unobserved_ending(run: Run, exited: c.ContainerExited, host_events: HostEvents, formatter: Formatter) -> Ending:
    """Explain an exit that was not observed."""
    started = host_events.started
    name = formatter.name
    unknown = "Its exit code is not known."
    began_before = started is not None and run.request.position < host_events.started_position
    if started is not None and began_before and started.rebooted:
        if not started.crashed:
            text = f"The host was restarted{_at(started.seen_at, formatter)}, and {name} ended with it."
        else:
            text = f"{went_down(started.seen_at, formatter.times)}, and {name} with it."
        return Ending(text=text, at=started.seen_at or exited.at, failure=True, with_host=started.crashed)
    if began_before or host_events.supervisor_lost is not None:
        at = host_events.supervisor_lost.at if host_events.supervisor_lost is not None else exited.at
        text = f"{name} ended {formatter.times.at(at)} because the engine's supervisor process had died. {unknown}"
        return Ending(text=text, at=at, failure=True, with_host=True)
    text = (
        f"{name} was no longer running {formatter.times.at(exited.at)}: the host or the engine had gone down. {unknown}"
    )
    return Ending(text=text, at=exited.at, failure=True)


def went_down(seen_at: int, times: LocalTime) -> str:
    """Return a text, without its final full stop, which says that the host went down without a shutdown.

    The log has no exact time for such a failure. `seen_at` is when the host was last known to be up, in ns, or 0.
    """
    if not seen_at:
        return "The host went down without a shutdown"
    return f"The host was last known to be up {times.at(seen_at)}. Then it went down without a shutdown"


def _at(seen_at: int, formatter: Formatter) -> str:
    return f" {formatter.times.at(seen_at)}" if seen_at else ""


def _spontaneous_ending(run: Run, exited: c.ContainerExited, formatter: Formatter) -> Ending:
    name = formatter.name
    when = formatter.times.at(run.ended_at)
    code = exited.exit_code
    # A shell or an init process converts the signal of its child to an exit code.
    signal = exited.signal or signal_in(code)
    by_child = exited.signal == 0
    failure = True
    if _short_of_memory(run, exited):
        text = _out_of_memory(run, exited, formatter, killed=signal == SIGKILL and not by_child)
        return Ending(text=text, at=run.ended_at, failure=True, mentions=(c.ContainerOutOfMemory,))
    if signal == SIGKILL and by_child:
        text = f"{name} failed {when}: a process inside it was killed, and its program ended with exit code 137."
    elif signal == SIGKILL and (limit_s := _reached_cpu_limit_s(run)):
        limit = f"its limit of CPU time (--ulimit cpu={limit_s})"
        text = f"{name} was killed {when} (exit code 137), probably by the kernel at {limit}."
    elif signal == SIGKILL and exited.signal is None:
        text = f"{name} was killed {when} (exit code 137), and not through the engine."
    elif signal == SIGKILL and run.state.host.pid_mode.startswith("container:"):
        text = f"{name} was killed {when} (exit code 137), along with its pid namespace's owner or by another process."
    elif signal == SIGKILL:
        text = f"A process on the host killed {name} {when} with SIGKILL, outside the engine (exit code 137)."
    elif signal and by_child and not run.state.host.init:
        usual = f"which usually means {signal_name(signal)} in a program that it ran"
        text = f"{name} failed {when}: its own program ended with exit code {code}, {usual}."
    elif signal in _KERNEL_SIGNAL_CAUSES:
        text = f"{name} was ended by {signal_name(signal)} {when} (exit code {code}): {_KERNEL_SIGNAL_CAUSES[signal]}."
    elif signal in CRASHES:
        text = f"{name} crashed {when}: {CRASHES[signal]} ({signal_name(signal)}, exit code {code})."
    elif signal:
        sender = "a process on the host or in the container sent it, not the engine"
        text = f"{name} was ended by {signal_name(signal)} {when} (exit code {code}): {sender}."
    elif code == 0:
        text = f"{name} finished {when}: its program was done (exit code 0)."
        failure = False
    else:
        text = f"{name} failed {when}: its own program ended with exit code {describe_exit_code(code)}."
    return Ending(text=text, at=run.ended_at, failure=failure)


def _reached_cpu_limit_s(run: Run) -> int:
    """Return the hard limit of CPU time if the run may have reached it, else 0."""
    limit_s = next((limit.hard for limit in run.state.host.ulimits or () if limit.name.lower() == "cpu"), 0)
    used_ns = run.usage.cpu_ns if run.usage is not None else None
    is_far_below = used_ns is not None and used_ns < NEAR_CPU_LIMIT * limit_s * SECOND_NS
    return 0 if limit_s < 0 or is_far_below else limit_s


def _short_of_memory(run: Run, exited: c.ContainerExited) -> bool:
    """Return whether a lack of memory explains the exit. A process that was killed long before does not."""
    if not exited.oom_killed or exited.exit_code == 0:
        return False
    shortage = run.last(c.ContainerOutOfMemory)
    if shortage is not None and _waits_for_memory(run.state.host):
        return False
    # While no engine runs, a further kill for lack of memory has no event.
    was_unseen = run.exit is not None and run.exit.time_ns - exited.at > SECOND_NS
    if shortage is None or (was_unseen and exited.exit_code == 128 + SIGKILL):
        return True
    return exited.at - shortage.time_ns <= OOM_WINDOW_NS


def _waits_for_memory(host: HostConfig) -> bool:
    """Return whether a process at the memory limit waits instead of being killed, which only cgroup v1 offers."""
    return bool(host.oom_kill_disable and host.memory)


def shortage_verb(host: HostConfig) -> str:
    """Return the verb for what the kernel does to a process that runs out of memory: `killed` or `suspended`."""
    return "suspended" if _waits_for_memory(host) else "killed"


def _out_of_memory(run: Run, exited: c.ContainerExited, formatter: Formatter, *, killed: bool) -> str:
    limit = run.state.host.memory
    when = formatter.times.at(run.ended_at)
    name = formatter.name
    parent = run.state.host.cgroup_parent
    host_shortage = f"The host{f' or the cgroup {parent}' if parent else ''} ran out of memory {when}"
    if 0 < run.memory_peak_bytes < NEAR_LIMIT * limit:
        used = f"which had used {size(run.memory_peak_bytes)} of its limit of {size(limit)}"
        victim = name if killed else f"a process in {name}"
        return f"{host_shortage}, and the kernel killed {victim}, {used} (exit code {exited.exit_code})."
    if limit:
        cause = f"{name} ran out of memory {when}: it used all of its limit of {size(limit)}"
        if killed:
            return f"{cause}, and the kernel killed it (exit code 137)."
    else:
        cause = host_shortage
        if killed:
            return f"{cause}, and the kernel killed {name}, which has no limit of its own (exit code 137)."
    return f"{cause}. The kernel killed a process in {name}, and its program ended with exit code {exited.exit_code}."


def size(amount: int) -> str:
    """Format a size as for `docker run -m`: `64 MiB`."""
    for unit, factor in (("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if amount >= factor:
            return f"{amount / factor:.4g} {unit}"
    return f"{amount} bytes"


def _failed_start(run: Run, host_events: HostEvents, formatter: Formatter) -> Ending:
    failed = run.last(c.ContainerStartFailed)
    assert failed is not None, "the run has an end"
    assert isinstance(failed.event, c.ContainerStartFailed)
    port_holder = partial(host_events.port_holder, run.state.host)
    reason = start_reason(failed.event.error, failed.event.exit_code, port_holder, failed.event.port_program)
    text = f"{formatter.name} could not be started {formatter.times.at(run.ended_at)}: {reason}."
    return Ending(text=text, at=run.ended_at, failure=True)


def quoted_last_line(output: str) -> str:
    """Quote the end of a health check's output; "" if there is none."""
    lines = output.strip().splitlines()
    line = without_preamble(lines[-1].strip()) if lines else ""
    return line and repr(line if len(line) <= OUTPUT_LENGTH_MAX else f"{line[: OUTPUT_LENGTH_MAX - 1]}…")


def _restart_reason(run: Run) -> str:
    if is_restarted_for_network(run):
        return f"it had lost its network when {network_owner(run)} stopped"
    return f"it was unhealthy: {last_health_check(run)}"


def network_owner(run: Run) -> str:
    """Return the name of the container whose network this run shared, as with `--network container:NAME`."""
    assert run.state.shared_network is not None, "only a shared network is lost"
    return run.state.shared_network.owner_name


def last_health_check(run: Run) -> str:
    """Describe a run's failed health checks, as in `3 health checks in a row failed, the last took too long`.

    It uses the check that made the engine restart the container, or else the latest one.
    """
    newest = deciding_health_check(run)
    assert newest is not None, "it was reported unhealthy"
    assert isinstance(newest.event, c.ContainerHealthReported)
    result = newest.event.last
    outcome = "took too long" if result.exit_code == -1 else f"ended with exit code {result.exit_code}"
    if (said := quoted_last_line(result.output)) and result.exit_code != -1:
        outcome = f"said {said}"
    count = newest.event.failing_streak
    if count >= EXACT_STREAK_MAX and unhealthy_restart(run) is None:
        return f"at least {count} health checks in a row failed, the last recorded one {outcome}"
    checks = f"{count} health checks in a row" if count > 1 else "its health check"
    return f"{checks} failed, the last {outcome}"
