"""Assembles the answer of `replay why CONTAINER`: the main sentences (the verdict), and the facts listed below them.

The verdict is written in state_sentences.py and exit_sentences.py.
"""

from collections.abc import Iterator
from functools import partial
from itertools import groupby
from pathlib import Path

from engine.aggregates.container import events as c
from engine.aggregates.container.state import ContainerState
from engine.aggregates.system.conditions import HOST, ConditionCleared, ConditionRaised
from engine.aggregates.values.ids import short
from engine.aggregates.values.network.egress import Action, egress_policy, learned_list, summary
from engine.lib import shell
from engine.lib.printable import printable
from replay.explain.container.exit_sentences import Formatter
from replay.explain.container.host_events import host_events_around
from replay.explain.container.orchestrated import name_in_sentences
from replay.explain.container.recent_changes import docker_id_in, recent_changes
from replay.explain.container.runs import (
    ContainerHistory,
    deciding_health_check,
    end_request,
    history_of,
    is_restarted_for_network,
    unhealthy_restart,
)
from replay.explain.container.slow_start import slow_start_facts
from replay.explain.container.start_error_sentences import without_preamble
from replay.explain.container.start_order import order_facts
from replay.explain.container.state_sentences import Verdict, verdict
from replay.explain.container.usage_sentences import usage_facts
from replay.explain.disk import deleted_output
from replay.explain.explanation import Explanation
from replay.log.last_output import last_output
from replay.log.names import network_name
from replay.log.probe_output import with_probe_output
from replay.log.reader import Log
from replay.output.local_time import LocalTime, duration
from replay.output.people import as_sentences, process_of

OUTPUT_LINES = 3
COMMAND_LENGTH_MAX = 160
NAMING = c.ContainerCreated | c.ContainerRenamed


def why(log: Log, stream: str, times: LocalTime, data_root: Path | None = None, *, log_end: int = 0) -> Explanation:
    """Explain a container.

    Args:
        log: The log of its host.
        stream: The container's stream.
        times: Formats the times.
        data_root: The engine's data directory. The container's output and the key to its health checks' output are read
            from there.
        log_end: The time (ns) of the last event of a log that no longer grows, else 0.
    """
    history = history_of(with_probe_output(log.history(stream), data_root))
    name = name_in_sentences(history.state)

    name_of_network = partial(network_name, log)
    result = verdict(history, partial(host_events_around, log), name_of_network, Formatter(name, times, log_end))
    is_output_missing = log_end > 0 and data_root is not None and not (data_root / "containers").is_dir()
    return Explanation(
        stream=stream,
        label=name,
        verdict=as_sentences(result.text),
        failure=result.failure,
        output=_output(history, data_root),
        before=recent_changes(log, history, result, name_of_network),
        lately=history.state.alive,
        facts=(
            *(_instead_of_output(history) if is_output_missing and history.runs else ()),
            *order_facts(log, history, times),
            *_probe_output(history),
            *_name_servers(history.state),
            *_lost_network(log, history.state),
            *_facts(log, history, result, times),
        ),
    )


def _output(history: ContainerHistory, data_root: Path | None) -> tuple[str, ...]:
    if data_root is None or not history.runs:
        return ()
    end = history.runs[-1].exited
    newest = history.events[-1].time_ns if end is None else end.at
    since_ns = history.runs[-1].request.time_ns
    return last_output(
        data_root, history.state, since_ns=since_ns, until_ns=newest if end else 1 << 62, count=OUTPUT_LINES
    )


def _instead_of_output(history: ContainerHistory) -> Iterator[tuple[str, str]]:
    """Yield what a copy of the log has about the program."""
    yield "last output", "its output is not in this copy"
    config = history.state.config
    command = shell.command(t"{[*(config.entrypoint or ()), *(config.cmd or ())]}")
    if command:
        yield "command", command if len(command) <= COMMAND_LENGTH_MAX else f"{command[: COMMAND_LENGTH_MAX - 1]}…"


def _probe_output(history: ContainerHistory) -> Iterator[tuple[str, str]]:
    """Yield the last lines of the health check for which the engine restarted the run that the verdict explains."""
    ended = next((run for run in reversed(history.runs[-2:]) if run.end is not None), None)
    if ended is None or unhealthy_restart(ended) is None or is_restarted_for_network(ended):
        return
    report = deciding_health_check(ended)
    if report is not None and isinstance(report.event, c.ContainerHealthReported):
        for line in report.event.last.output.strip().splitlines()[-OUTPUT_LINES:]:
            yield "health check", printable(line.strip()[:COMMAND_LENGTH_MAX])


def _name_servers(state: ContainerState) -> Iterator[tuple[str, str]]:
    """Yield a warning if the container could use none of the host's name servers."""
    if state.name_servers is not None and state.name_servers.is_fallback:
        addresses = ", ".join(state.name_servers.addresses) or "none"
        warning = "the host has no name server that it can reach and that does not lead back to it"
        yield "name servers", f"{addresses}. Warning: {warning}. Give it one with `dns:` in Compose, or `--dns`."


def _lost_network(log: Log, state: ContainerState) -> Iterator[tuple[str, str]]:
    """Yield the engine's warning that a running container has lost a link or the address of a published port."""
    if not state.alive or state.network_lost_at:  # The verdict explains the loss of a shared network.
        return
    events = (recorded.event for recorded in log.history(f"conditions:{HOST}"))
    changes = [
        event
        for event in events
        if isinstance(event, ConditionRaised | ConditionCleared)
        and (event.condition.kind, event.condition.subject) == ("shared_network", state.name)
    ]
    if changes and isinstance(last := changes[-1], ConditionRaised):
        yield "network", f"Warning: {last.condition.cause}. {last.condition.remedy}"


def _egress(state: ContainerState) -> Iterator[tuple[str, str]]:
    """Yield what the container's egress list has refused or recorded in its latest run."""
    for label, action in (("blocked", Action.REFUSED), ("look-ups", Action.LOOKUP), ("recorded", Action.REACHED)):
        if attempts := [attempt for attempt in state.egress if attempt.action is action]:
            yield label, summary(attempts)
    if learned := learned_list(state.egress):
        policy = egress_policy(state.host)
        yield "its list" if policy is not None and policy.records else "learned list", f"egress={learned}"


def _facts(log: Log, history: ContainerHistory, result: Verdict, times: LocalTime) -> Iterator[tuple[str, str]]:
    state: ContainerState = history.state
    run = history.runs[-1] if history.runs else None
    request = end_request(run) if run is not None else None
    if request is not None and (process := process_of(request.cause.actor)):
        yield "asked by", process
    if run is not None and run.exited is not None and run.state.started_at:
        started = run.state.started_at
        yield "ran", f"for {duration(run.length_ns)}, since {times.mark(started)}"
    if run is not None and isinstance(run.end and run.end.event, c.ContainerStartFailed):
        error = without_preamble(state.error)
        if error not in result.text:
            yield "error", error
    yield from deleted_output(log, state.container_id, times)
    yield from usage_facts(history)
    yield from slow_start_facts(log, history)
    yield from _egress(state)
    created = history.events[0].event
    image = created.config.image if isinstance(created, c.ContainerCreated) else ""
    names = [event.name for event in (recorded.event for recorded in history.events) if isinstance(event, NAMING)]
    names = [name for name, _ in groupby(names)]  # An undo creates it again with the same name.
    if len(names) > 1 and (docker_id := docker_id_in(names[0])):
        yield "imported", f"from Docker, where its id was {short(docker_id)}"
        del names[0]
    if len(names) > 1:
        yield "name", f"{names[-1]}, before that {', '.join(reversed(names[:-1]))}"
    yield "container", f"{short(state.container_id)}, image {image or short(state.image_id)}"
    yield "more", shell.command(t"replay why --all {state.name or short(state.container_id)}")
