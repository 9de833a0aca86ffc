"""The command `at`: Docker's lists and objects at an earlier moment, of one host or of a whole swarm."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from engine.aggregates.swarm.catalog import EVERY_DECIDER
from replay.arguments import Verbs
from replay.invocation import Question
from replay.log.moments import MomentError
from replay.log.world import NotFoundError, World, living_at
from replay.output import render, tables
from replay.output.local_time import LocalTime
from replay.output.to_plain import plain
from replay.swarm import tables as swarm_tables

KINDS = {"ps": "container", "images": "image", "networks": "network", "volumes": "volume"}


def add(verbs: Verbs) -> None:
    examples = "at 03:00 ps\nat 'yesterday 14:30' ps -a\nat '10m ago' inspect web\nat 03:00 nodes\nat 03:00 tasks"
    about = "Docker's output at an earlier moment"
    at = verbs.add("at", about, "moment", question=_at, examples=examples, moments=True)
    at.add_argument("view", choices=(*KINDS, *swarm_tables.VIEWS, "inspect"))
    at.add_argument("object", nargs="?", default="", help="for inspect: a name, an id, or its beginning")
    at.add_argument("-a", "--all", action="store_true", help="for ps: also containers that were not running")


def _at(question: Question) -> int:
    arguments = question.arguments
    if question.moment(arguments.moment).is_now and question.log_end and not arguments.json:
        times = LocalTime(question.clock.now_ns())
        sys.stderr.write(f"replay: the log ends {times.at(question.log_end)}; this is the state then\n")
    if arguments.view in swarm_tables.VIEWS:
        _of_swarm(question.of_swarm)
    elif arguments.view in KINDS:
        _of_hosts([one for one in question.each if not one.reader.is_of_cluster] or [question])
    elif arguments.object:
        question.in_any_log(_inspect)
    else:
        raise MomentError("inspect needs an object")
    return 0


def _inspect(question: Question) -> None:
    arguments = question.arguments
    position = question.moment(arguments.moment).position
    world = living_at(question.reader, EVERY_DECIDER, position)
    try:
        stream = world.find(arguments.object)
    except NotFoundError:
        # The word is a former name, or the object had ended by then, so the whole history is needed.
        world = question.world(position)
        stream = world.find(arguments.object)
    state = plain(world.states[stream])
    question.print_json(state) if arguments.json else render.document(question.out, state)


def _then(question: Question, *kinds: str) -> tuple[World, int]:
    """Return the states of some aggregates at the moment, and its time (ns)."""
    then = question.moment(question.arguments.moment)
    deciders = [each for each in EVERY_DECIDER if each.name in kinds]
    return living_at(question.reader, deciders, then.position), then.time_ns


def _of_swarm(question: Question) -> None:
    kinds, table = swarm_tables.VIEWS[question.arguments.view]
    world, now_ns = _then(question, *kinds)
    if question.arguments.json:
        question.print_json([plain(state) for state in world.living(kinds[0])])
    else:
        render.table(question.out, table(world, now_ns))


def _of_hosts(hosts: Sequence[Question]) -> None:
    """With several hosts, the list has a column for them."""
    first, arguments = hosts[0], hosts[0].arguments
    kind = KINDS[arguments.view]
    found = [(host, *_then(host, kind)) for host in hosts]
    if arguments.json:
        states = [(host, state) for host, world, _ in found for state in world.living(kind)]
        everything = kind != "container" or arguments.all
        first.print_json([host.marked(plain(state)) for host, state in states if everything or state.alive])
        return
    lists = {host.name: _table(kind, world, now_ns, all_=arguments.all) for host, world, now_ns in found}
    table = lists[first.name]
    if hosts[1:]:
        rows = tuple((name, *row) for name, own in lists.items() for row in own.rows)
        table = tables.Table(columns=("HOST", *table.columns), rows=rows)
    render.table(first.out, table)


def _table(kind: str, world: World, now_ns: int, *, all_: bool) -> tables.Table:
    match kind:
        case "container":
            return tables.containers(world, now_ns, all_=all_)
        case "image":
            return tables.images(world, now_ns)
        case "network":
            return tables.networks(world)
        case _:
            return tables.volumes(world)
