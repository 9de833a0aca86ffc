"""`replay fork`: the history with an additional request, or without a recorded one.

At a given moment, commands are executed. Then the recorded history continues as a list of commands, each of which is
decided again with the current state, and a model of the host reports the results. An omitted request is omitted with
everything that followed from it. Pure, except for reading the log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

import msgspec

from engine.aggregates.decider import Cause, Command, Recorded
from engine.errors import Rejected
from replay.fork.branch import Branch
from replay.fork.commands_of_events import commands_of, in_the_way, is_copied, leading
from replay.fork.host import Host
from replay.fork.record import Record
from replay.log.reader import UnknownEvent
from replay.log.state import StateAt

Given = Callable[[Branch, Host], Iterable[tuple[Command, ...]]]
"""A command: returns its transactions for a given state, one after the other. The next one is requested when all
effects of the previous one are complete. Raises Rejected."""


class Refused(msgspec.Struct, frozen=True, kw_only=True):
    """A refused request. recorded: the event in the real history, None for a what-if command."""

    request: str
    message: str
    recorded: Recorded | None = None


class Forked(msgspec.Struct, frozen=True, kw_only=True):
    """events: the events since the fork, numbered from there. refused: requests that are refused."""

    events: Sequence[Recorded]
    refused: Sequence[Refused]


def fork(
    engine_state: StateAt,
    given: Sequence[tuple[str, Given]],
    *,
    time_ns: int,
    rest: Sequence[Recorded] = (),
    without: frozenset[str] = frozenset(),
) -> Forked:
    """Continue `world`. given: commands and their texts, at `time_ns`. rest: the recorded history from there. without:
    correlations of omitted requests."""
    branch, record = Branch(engine_state), Record(rest)
    host = Host(branch, record)
    refused: list[Refused] = []
    you = Cause(actor="you", correlation="fork")
    for words, command in given:
        host.settle(time_ns)
        try:
            for transaction in command(branch, host):
                branch.execute(transaction, cause=you, time_ns=time_ns)
                host.settle(time_ns)
        except Rejected as error:
            refused.append(Refused(request=words, message=error.message or "nothing to do"))
    told = [each for each in rest if each.cause.correlation not in without and not isinstance(each.event, UnknownEvent)]
    requests = {each.position for each in leading(told)}
    for recorded in told:
        host.settle(recorded.time_ns)
        if is_copied(recorded):
            if reason := in_the_way(recorded, branch):
                refused.append(Refused(request="", message=reason, recorded=recorded))
            else:
                branch.copy(recorded)
        elif recorded.position in requests:
            try:
                commands = commands_of(recorded, branch, host, record)
                branch.execute(commands, cause=recorded.cause, time_ns=recorded.time_ns)
            except Rejected as error:
                refused.append(Refused(request="", message=error.message or "nothing to do", recorded=recorded))
        host.settle(recorded.time_ns)
    return Forked(events=tuple(branch.events), refused=tuple(refused))
