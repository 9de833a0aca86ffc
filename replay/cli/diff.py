"""The command `diff`: what changed between two moments."""

from msgspec.structs import replace

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation, UsageError
from replay.history.diff import between
from replay.log.state import NAMED_KINDS, living_at
from replay.output.to_plain import plain

DEFAULT_KINDS = frozenset(NAMED_KINDS) - {"exec"}


def add(commands: Commands) -> None:
    summary = "objects that were created, removed or changed between two moments"
    examples = "diff yesterday now\ndiff 02:00 04:00"
    parser = commands.add("diff", summary, "before", "after", run=_diff, examples=examples, moments=True)
    parser.add_argument("-a", "--all", action="store_true", help="also execs, transfers, and reserved names and ports")


def _diff(invocation: Invocation) -> int:
    arguments = invocation.arguments
    start = invocation.moment(arguments.before, allow_early=True)
    end = invocation.moment(arguments.after)
    if start.position > end.position:
        raise UsageError(f"{arguments.before} comes after {arguments.after}")
    deciders = [decider for decider in EVERY_DECIDER if arguments.all or decider.name in DEFAULT_KINDS]
    kinds = {decider.name for decider in deciders}
    changes = []
    for log in invocation.per_log:
        before = living_at(log.reader, deciders, log.locate(start).position)
        after = living_at(log.reader, deciders, log.locate(end).position)
        prefix = log.log_name and f"{log.log_name}: "
        shown = (change for change in between(before, after) if change.stream.partition(":")[0] in kinds)
        changes += [replace(change, label=prefix + change.label) for change in shown]
    if arguments.json:
        invocation.print_json(plain(changes))
    else:
        render.changes(invocation.out, changes)
    return 0
