"""The command `stats`: the number and size of events."""

from __future__ import annotations

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation
from replay.history.stats import stats
from replay.log.state import StateAt
from replay.output.to_plain import plain


def add(commands: Commands) -> None:
    commands.add("stats", "number and size of events", run=_stats)


def _stats(invocation: Invocation) -> int:
    reader = invocation.reader
    engine_state = StateAt({decider.name: decider for decider in EVERY_DECIDER}, tolerant=True)
    file_bytes = reader.path.stat().st_size + sum(segment.size for segment in reader.archive.segments)
    result = stats(reader.events(), engine_state, file_bytes)
    if invocation.arguments.json:
        invocation.print_json(plain(result))
    else:
        render.stats(invocation.out, result)
    return 0
