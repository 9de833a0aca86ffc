"""Collects the answer to `replay why CONTAINER`: the verdict, and the few facts that explain it.

The sentences are written in state_sentences.py, exit_sentences.py and recent_changes.py, and printed by render.py.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from engine.aggregates.container import events as c
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.ids import short
from replay.explain.container.exit_sentences import Formatter
from replay.explain.container.host_events import host_news
from replay.explain.container.recent_changes import recent_changes
from replay.explain.container.runs import Past, asked_to_end, past_of
from replay.explain.container.start_error_sentences import stripped
from replay.explain.container.state_sentences import Verdict, verdict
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
    """Explain a container. data_root: the directory with its output. log_end: see Formatter."""
    past = past_of(with_probe_output(log.history(stream), data_root))
    name = past.state.name or short(past.state.container_id)

    named = partial(network_name, log)
    found = verdict(past, partial(host_news, log), named, Formatter(name, times, log_end))
    missing = log_end > 0 and data_root is not None and not (data_root / "containers").is_dir()
    return Explanation(
        stream=stream,
        label=name,
        verdict=as_sentences(found.text),
        failure=found.failure,
        output=_output(past, data_root),
        before=recent_changes(log, past, found, named),
        lately=past.state.alive,
        facts=(*(_instead_of_output(past) if missing and past.runs else ()), *_facts(past, found, times)),
    )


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
