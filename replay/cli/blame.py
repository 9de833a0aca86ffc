"""The command `blame`: shows, for each field of an object, the event that set its current value."""

from collections.abc import Iterator

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation
from replay.history.blame import Version, blame, versions_of
from replay.log.state import NotFoundError
from replay.output.to_plain import record


def add(commands: Commands) -> None:
    summary = "the event that last set each field of an object"
    parser = commands.add("blame", summary, "object", run=_blame, examples="blame web\nblame web host.memory")
    parser.add_argument("field", nargs="?", default="", metavar="FIELD", help="only this field and the fields below it")


def _find_versions(invocation: Invocation) -> Iterator[Version]:
    """Return the states of the requested object, from its first event on."""
    log, stream = invocation.in_any_log(lambda log: (log, log.find_stream(log.arguments.object)))
    decider = next(decider for decider in EVERY_DECIDER if decider.name == stream.partition(":")[0])
    return versions_of(decider, log.reader.history(stream))


def _blame(invocation: Invocation) -> int:
    arguments = invocation.arguments
    versions = _find_versions(invocation)
    fields = blame(versions, arguments.field)
    if not fields:
        raise NotFoundError(f"{arguments.object} has no field {arguments.field!r}")
    if arguments.json:
        invocation.print_json(
            [{"field": field.path, "value": field.value, "by": record(field.recorded)} for field in fields]
        )
    else:
        render.blamed(invocation.out, fields)
    return 0
