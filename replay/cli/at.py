"""The command `at`: Docker's lists and objects at an earlier moment, of one host or of a whole swarm."""

import sys
from collections.abc import Sequence

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.aggregates.system.daemon import DaemonStarted
from engine.planning.container.status import counts_as_running
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation, UsageError
from replay.log.state import NotFoundError, StateAt, living_at
from replay.output import swarm_tables, tables
from replay.output.local_time import LocalTime
from replay.output.to_plain import plain

KINDS = {"ps": "container", "images": "image", "networks": "network", "volumes": "volume"}


def add(commands: Commands) -> None:
    examples = "at 03:00 ps\nat 'yesterday 14:30' ps -a\nat '10m ago' inspect web\nat 03:00 nodes\nat 03:00 tasks"
    summary = "Docker's output at an earlier moment"
    parser = commands.add("at", summary, "moment", run=_at, examples=examples, moments=True)
    parser.add_argument("view", choices=(*KINDS, *swarm_tables.VIEWS, "inspect"))
    parser.add_argument("object", nargs="?", default="", help="for inspect: a name, an id, or a prefix of an id")
    parser.add_argument("-a", "--all", action="store_true", help="for ps: also containers that were not running")


def _at(invocation: Invocation) -> int:
    arguments = invocation.arguments
    if invocation.moment(arguments.moment).is_now and invocation.log_end and not arguments.json:
        times = LocalTime(invocation.clock.now_ns())
        sys.stderr.write(f"replay: the log ends {times.at(invocation.log_end)}; this is the state then\n")
    _note_absent_engine(invocation)
    if arguments.view in swarm_tables.VIEWS:
        _list_swarm_objects(invocation.for_swarm)
    elif arguments.view in KINDS:
        _list_host_objects([log for log in invocation.per_log if not log.reader.is_of_cluster] or [invocation])
    elif arguments.object:
        invocation.in_any_log(_inspect)
    else:
        raise UsageError("inspect needs an object")
    return 0


def _note_absent_engine(invocation: Invocation) -> None:
    """Say so if no engine may have run at the moment. What happened then was recorded only at the next start."""
    moment = invocation.moment(invocation.arguments.moment)
    following = invocation.reader.event(moment.position + 1)
    started = following.event if following is not None else None
    if isinstance(started, DaemonStarted) and 0 < started.seen_at < moment.time_ns:
        times = LocalTime(invocation.clock.now_ns())
        sys.stderr.write(
            f"replay: the engine was last seen {times.at(started.seen_at)}, and started again {times.at(started.at)}; "
            "containers that ended in between are shown as running\n"
        )


def _inspect(invocation: Invocation) -> None:
    arguments = invocation.arguments
    position = invocation.moment(arguments.moment).position
    engine_state = living_at(invocation.reader, EVERY_DECIDER, position)
    try:
        stream = engine_state.find(arguments.object)
    except NotFoundError:
        # It is a former name, or the object had ended by then, so the whole history is needed.
        engine_state = invocation.state_at(position)
        stream = engine_state.find(arguments.object)
    state = plain(engine_state.states[stream])
    invocation.print_json(state) if arguments.json else render.document(invocation.out, state)


def _state_at_moment(invocation: Invocation, *kinds: str) -> tuple[StateAt, int]:
    """Return the states of some aggregates at the moment, and its time (ns)."""
    moment = invocation.moment(invocation.arguments.moment)
    deciders = [decider for decider in EVERY_DECIDER if decider.name in kinds]
    return living_at(invocation.reader, deciders, moment.position), moment.time_ns


def _list_swarm_objects(invocation: Invocation) -> None:
    kinds, table = swarm_tables.VIEWS[invocation.arguments.view]
    engine_state, now_ns = _state_at_moment(invocation, *kinds)
    if invocation.arguments.json:
        invocation.print_json([plain(state) for state in engine_state.living(kinds[0])])
    else:
        render.table(invocation.out, table(engine_state, now_ns))


def _list_host_objects(hosts: Sequence[Invocation]) -> None:
    """Print a list of the hosts' objects. With several hosts, it has a column for them."""
    first = hosts[0]
    arguments = first.arguments
    kind = KINDS[arguments.view]
    host_states = [(host, *_state_at_moment(host, kind)) for host in hosts]
    if arguments.json:
        states = [(host, state) for host, engine_state, _ in host_states for state in engine_state.living(kind)]
        lists_all = kind != "container" or arguments.all
        first.print_json(
            [host.with_log_name(plain(state)) for host, state in states if lists_all or counts_as_running(state)]
        )
        return
    host_tables = {
        host.log_name: _table(kind, engine_state, now_ns, all_=arguments.all)
        for host, engine_state, now_ns in host_states
    }
    table = host_tables[first.log_name]
    if hosts[1:]:
        rows = tuple((name, *row) for name, host_table in host_tables.items() for row in host_table.rows)
        table = tables.Table(columns=("HOST", *table.columns), rows=rows)
    render.table(first.out, table)


def _table(kind: str, engine_state: StateAt, now_ns: int, *, all_: bool) -> tables.Table:
    match kind:
        case "container":
            return tables.containers(engine_state, now_ns, all_=all_)
        case "image":
            return tables.images(engine_state, now_ns)
        case "network":
            return tables.networks(engine_state)
        case _:
            return tables.volumes(engine_state)
