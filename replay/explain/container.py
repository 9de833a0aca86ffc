"""Collects the answer to `replay why CONTAINER`: the verdict, and the few facts that explain it.

The sentences are written in verdicts.py, endings.py and recent_changes.py, and printed by render.py.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path

import msgspec

from engine.aggregates.container import events as c
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Recorded
from engine.aggregates.network.network import NetworkCreateRequested
from engine.aggregates.values.ids import short
from replay.explain.endings import Wording
from replay.explain.host_events import Log, host_news
from replay.explain.recent_changes import Change, recent_changes
from replay.explain.runs import Past, asked_to_end, past_of
from replay.explain.start_errors import stripped
from replay.explain.verdicts import Verdict, verdict
from replay.log.last_output import last_output
from replay.log.probe_output import with_probe_output
from replay.output.local_time import LocalTime, duration
from replay.output.people import as_sentences, process_of

OUTPUT_LINES = 3
COMMAND_LENGTH_MAX = 160
NAMING = c.ContainerCreated | c.ContainerRenamed


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """The events that resulted from one request, start-up or exit. asked_by: the first actor."""

    correlation: str
    asked_by: str
    events: tuple[Recorded, ...]


class Story(msgspec.Struct, frozen=True, kw_only=True):
    """An answer. output: the container's last lines of output. before: changes shortly before, or, with lately, the
    latest changes. facts: pairs of name and value. steps: all related events, if they were requested."""

    stream: str
    label: str
    verdict: str
    failure: bool = False
    output: tuple[str, ...] = ()
    before: tuple[Change, ...] = ()
    lately: bool = False
    facts: tuple[tuple[str, str], ...] = ()
    steps: tuple[Step, ...] = ()


def why(log: Log, stream: str, times: LocalTime, data_root: Path | None = None, *, log_end: int = 0) -> Story:
    """Explain a container. data_root: the directory with its output. log_end: see Wording."""
    past = past_of(with_probe_output(log.history(stream), data_root))
    name = past.state.name or short(past.state.container_id)

    named = partial(network_name, log)
    found = verdict(past, partial(host_news, log), named, Wording(name, times, log_end))
    missing = log_end > 0 and data_root is not None and not (data_root / "containers").is_dir()
    return Story(
        stream=stream,
        label=name,
        verdict=as_sentences(found.text),
        failure=found.failure,
        output=_output(past, data_root),
        before=recent_changes(log, past, found, named),
        lately=past.state.alive,
        facts=(*(_instead_of_output(past) if missing and past.runs else ()), *_facts(past, found, times)),
    )


def network_name(log: Log, network_id: str) -> str:
    """Return the name that a network was created with."""
    created = next(log.history(f"network:{network_id}"), None)
    if created is not None and isinstance(created.event, NetworkCreateRequested):
        return created.event.settings.name
    return short(network_id)


def _output(past: Past, data_root: Path | None) -> tuple[str, ...]:
    if data_root is None or not past.runs:
        return ()
    end = past.runs[-1].exited
    newest = past.own[-1].time_ns if end is None else end.at
    return last_output(data_root, past.state, until_ns=newest if end else 1 << 62, count=OUTPUT_LINES)


def _instead_of_output(past: Past) -> Iterator[tuple[str, str]]:
    """Yield what a copy of the log has about the program."""
    yield "last output", "its output is not in this copy"
    config = past.state.config
    command = shlex.join((*(config.entrypoint or ()), *(config.cmd or ())))
    if command:
        yield "command", command if len(command) <= COMMAND_LENGTH_MAX else f"{command[: COMMAND_LENGTH_MAX - 1]}…"


def _facts(past: Past, found: Verdict, times: LocalTime) -> Iterator[tuple[str, str]]:
    state: ContainerState = past.state
    run = past.runs[-1] if past.runs else None
    asked = asked_to_end(run) if run is not None else None
    if asked is not None and (process := process_of(asked.cause.actor)):
        yield "asked by", process
    if run is not None and run.exited is not None and run.state.started_at:
        started = run.state.started_at
        yield "ran", f"for {duration(run.length_ns)}, since {times.mark(started)}"
    if run is not None and isinstance(run.end and run.end.event, c.ContainerStartFailed):
        error = stripped(state.error)
        if error not in found.text:
            yield "error", error
    created = past.own[0].event
    image = created.config.image if isinstance(created, c.ContainerCreated) else ""
    names = [event.name for event in (each.event for each in past.own) if isinstance(event, NAMING)]
    if len(names) > 1:
        yield "name", f"{names[-1]}, before that {', '.join(reversed(names[:-1]))}"
    yield "container", f"{short(state.container_id)}, image {image or short(state.image_id)}"
    yield "more", f"replay why --all {state.name or short(state.container_id)}"


def steps(events: Sequence[Recorded]) -> tuple[Step, ...]:
    """Group events by the request that caused them."""
    groups: dict[str, list[Recorded]] = {}
    for recorded in events:
        groups.setdefault(recorded.cause.correlation, []).append(recorded)
    return tuple(
        Step(correlation=correlation, asked_by=group[0].cause.actor, events=tuple(group))
        for correlation, group in groups.items()
    )
