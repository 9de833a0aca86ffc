"""The command `fork`: parses the request, computes two histories, and prints their differences.

Both histories are decided again with the same model of the host, one with the change and one without it. Errors of the
model (how long a stop takes, the order of exits) therefore affect both.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import msgspec

from engine.aggregates.catalog import ALL_DECIDERS
from engine.aggregates.decider import Recorded
from engine.aggregates.swarm.catalog import CLUSTER_DECIDERS
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation, UsageError
from replay.fork import swarm
from replay.fork.command_context import Beside
from replay.fork.command_line import given
from replay.fork.fork import Forked, Refused, fork
from replay.history.diff import Change, compare, living_states
from replay.log.moments import MomentError
from replay.log.state import PEOPLE_KINDS, StateAt, living_at
from replay.output import event_sentences as words
from replay.output.tables import Table
from replay.output.to_plain import clock_time, plain, record, with_short_ids

KINDS = frozenset(PEOPLE_KINDS)
LEDGER_FIELDS = ("cursors.",)
"""The position of the next address, which is not a relevant difference."""
NO_QUORUM = "Too few managers would be up to elect a leader. No task would change before more are back."


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """at: the moment at which the histories separate. would, would_not: events of only one of them. refused: requests
    that only the changed history refuses. changes: the changes of all objects, without and with the request. notes:
    sentences about unknown data, and warnings."""

    at: int
    would: Sequence[Recorded]
    would_not: Sequence[Recorded]
    refused: Sequence[Refused]
    changes: Sequence[Change]
    notes: Sequence[str]


def add(commands: Commands) -> None:
    about = "the result if something else had been requested"
    examples = "fork --what-if 'rm -f web'\nfork '1h ago' --what-if 'stop db' --until now\nfork --without @412"
    examples += "\nfork --what-if 'node update --availability drain n2'\nfork --what-if 'node fail n2'"
    verb = commands.add("fork", about, run=_fork, examples=examples, moments=True)
    verb.add_argument("moment", metavar="MOMENT", nargs="?", default="", help="when the request is made (default: now)")
    verb.add_argument(
        "--what-if", metavar="COMMAND", action="append", default=[],
        help="the request, as for the docker CLI: 'rm -f web', 'run -d --name web -p 80:80 app:v2'",
    )  # fmt: skip
    verb.add_argument(
        "--without", metavar="POSITION", action="append", default=[],
        help="without the request that led to this event",
    )  # fmt: skip
    verb.add_argument("--until", metavar="MOMENT", default="", help="the end of the comparison (default: now)")


def _fork(invocation: Invocation) -> int:
    arguments, reader = invocation.arguments, invocation.reader
    if any(words.split()[:1] in (["node"], ["service"]) for words in arguments.what_if):
        return _fork_swarm(invocation.for_swarm)
    skip_if_vanished = [_event(invocation, text) for text in arguments.without]
    if arguments.moment or not skip_if_vanished:
        moment = invocation.moment(arguments.moment or "now")
        at, time_ns = _settled(invocation, moment.position), moment.time_ns
    else:
        begun = min((_begin(invocation, each) for each in skip_if_vanished), key=lambda each: each.position)
        at, time_ns = begun.position - 1, begun.time_ns
    until = invocation.last_position(arguments.until)
    if until < at or any(each.position <= at for each in skip_if_vanished):
        raise MomentError(f"history parts at {at}: what is left out, and --until, come behind it")
    beside = Beside(reader.path.parent.resolve())
    requests = [request for words in arguments.what_if for request in given(words, time_ns, beside)]
    rest = list(reader.events(after=at, upto=until))
    without = frozenset(each.cause.correlation for each in skip_if_vanished)
    told_world, changed_world = (living_at(reader, ALL_DECIDERS, at) for _ in range(2))
    told = fork(told_world, (), time_ns=time_ns, rest=rest)
    changed = fork(changed_world, requests, time_ns=time_ns, rest=rest, without=without)
    answer = _answer(at, (told_world, told), (changed_world, changed), tuple(beside.notes))
    invocation.print_json(_document(answer)) if arguments.json else _tell(invocation, answer, told_world, changed_world)
    return 0


def _fork_swarm(invocation: Invocation) -> int:
    arguments = invocation.arguments
    if arguments.without or arguments.until:
        raise UsageError("--without and --until are for the containers of one host, and not for a swarm")
    moment = invocation.moment(arguments.moment or "now")
    engine_state = living_at(invocation.reader, CLUSTER_DECIDERS, moment.position)
    outcome = swarm.what_if(engine_state, moment.time_ns, arguments.what_if)
    notes = [] if outcome.has_quorum else [NO_QUORUM]
    if arguments.json:
        refused = [{"wish": command_line, "message": message} for command_line, message in outcome.refusals]
        invocation.print_json(
            {"at": moment.position, "tasks": plain(outcome.moves), "refused": refused, "notes": notes}
        )
        return 0

    def node_name(node_id: str) -> str:
        return node_id and engine_state.label(f"node:{node_id}").removeprefix("node ")

    refusals = [f"{command_line} would be refused: {message}" for command_line, message in outcome.refusals]
    for line in refusals + notes:
        invocation.out.print(f"[red]{render.escape(line)}[/]")
    rows = tuple(
        (move.task, move.would, node_name(move.before), node_name(move.after), move.detail) for move in outcome.moves
    )
    if rows:
        render.table(invocation.out, Table(columns=("TASK", "WOULD", "FROM", "TO", "DETAIL"), rows=rows))
    else:
        invocation.out.print("No task would change.")
    return 0


def _answer(at: int, told: tuple[StateAt, Forked], changed: tuple[StateAt, Forked], notes: Sequence[str]) -> Answer:
    in_vain = {each.recorded.position for each in told[1].refused if each.recorded is not None}
    changes = compare(living_states(told[0], KINDS), living_states(changed[0], KINDS), changed[0])
    return Answer(
        at=at,
        would=_besides(changed[1].events, told[1].events),
        would_not=_besides(told[1].events, changed[1].events),
        refused=[each for each in changed[1].refused if each.recorded is None or each.recorded.position not in in_vain],
        changes=[change for change in map(_without_ledgers, changes) if change is not None],
        notes=notes,
    )


def _besides(events: Iterable[Recorded], others: Iterable[Recorded]) -> list[Recorded]:
    """Return events that occur more often here than there. Numbers and actors do not count."""
    left = Counter(map(_content, others))
    found = []
    for recorded in events:
        content = _content(recorded)
        if left[content]:
            left[content] -= 1
        else:
            found.append(recorded)
    return found


def _content(recorded: Recorded) -> tuple[str, str, bytes]:
    return recorded.stream, recorded.event.NAME, msgspec.msgpack.encode(recorded.event, order="sorted")


def _without_ledgers(change: Change) -> Change | None:
    fields = tuple(field for field in change.fields if not field.path.startswith(LEDGER_FIELDS))
    return None if change.kind == "changed" and not fields else msgspec.structs.replace(change, fields=fields)


# -- telling -----------------------------------------------------------------------------------------------------------


def _document(answer: Answer) -> dict[str, Any]:
    return {
        "at": answer.at,
        "would": [record(each) for each in answer.would],
        "would_not": [record(each) for each in answer.would_not],
        "refused": [
            {
                "wish": each.request,
                "message": each.message,
                "recorded": record(each.recorded) if each.recorded is not None else None,
            }
            for each in answer.refused
        ],
        "changes": [plain(change) for change in answer.changes],
        "notes": list(answer.notes),
    }


def _tell(invocation: Invocation, answer: Answer, told: StateAt, changed: StateAt) -> None:
    out = invocation.out
    out.print(f"[bold]History parts behind @{answer.at}.[/]")
    for title, events, engine_state in (
        ("What would have been", answer.would, changed),
        ("What would not have been", answer.would_not, told),
    ):
        if events:
            out.print(f"\n[bold]{title}[/]")
        for recorded in events:
            told_of = (engine_state.label(recorded.stream), words.sentence(recorded))
            label, sentence = (render.escape(with_short_ids(text)) for text in told_of)
            out.print(f"  [cyan]{label}[/]  {sentence}  [dim]{clock_time(recorded.time_ns)}[/]")
    if answer.refused:
        out.print("\n[bold]What would have been refused[/]")
    for refused in answer.refused:
        request = refused.request
        if refused.recorded is not None:
            event = refused.recorded
            request = f"@{event.position} {told.label(event.stream)} {words.sentence(event)}"
        out.print(f"  {render.escape(request)}: [red]{render.escape(refused.message)}[/]")
    out.print("\n[bold]How it would be different[/]")
    render.changes(out, answer.changes)
    if answer.notes:
        out.print("\n[bold]To be known besides[/]")
    for note in answer.notes:
        out.print(f"  {render.escape(note)}")


# -- moments -----------------------------------------------------------------------------------------------------------


def _event(invocation: Invocation, text: str) -> Recorded:
    position = invocation.moment(text).position
    recorded = invocation.reader.event(position)
    if recorded is None:
        raise MomentError(f"there is no event at {text}")
    return recorded


def _begin(invocation: Invocation, recorded: Recorded) -> Recorded:
    """Return the first event of its request."""
    for each in invocation.reader.newest_first(upto=recorded.position):
        if each.cause.correlation == recorded.cause.correlation:
            recorded = each
    return recorded


def _settled(invocation: Invocation, position: int) -> int:
    """Return the end of the transaction to which a position belongs."""
    here = invocation.reader.event(position) if position else None
    for each in invocation.reader.events(after=position):
        if here is None or (each.cause, each.time_ns) != (here.cause, here.time_ns):
            break
        position = each.position
    return position
