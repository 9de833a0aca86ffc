"""The command `show`: an object and its events."""

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation
from replay.log.state import StateAt
from replay.output.to_plain import plain, record


def add(commands: Commands) -> None:
    summary = "an object and its events"
    commands.add("show", summary, "object", run=lambda invocation: invocation.in_any_log(_show), examples="show web")


def _show(invocation: Invocation) -> int:
    stream = invocation.find_stream(invocation.arguments.object)
    history = list(invocation.reader.history(stream))
    engine_state = StateAt({decider.name: decider for decider in EVERY_DECIDER}).advance(history)
    state = plain(engine_state.states[stream])
    has_ended = engine_state.ended(stream)
    if invocation.arguments.json:
        invocation.print_json(
            {"stream": stream, "ended": has_ended, "state": state, "events": list(map(record, history))}
        )
    else:
        status = "ended" if has_ended else str(state.get("status", ""))
        render.object_with_history(invocation.out, engine_state.label(stream), status, state, history)
    return 0
