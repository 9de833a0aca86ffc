"""The command line of `replay`: the commands, and the functions that execute them.

Exit codes: 0 success (for `verify`: the log is intact), 1 negative result (no such object, a damaged log), 2 invalid
question or unreadable log.
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from engine.aggregates.swarm.catalog import EVERY_DECIDER
from engine.clock import SystemClock
from engine.eventlog.codec import LogError
from engine.printable import printable
from engine.version import ENGINE_VERSION
from replay.arguments import Verbs
from replay.cli import at, integrity, log, publish, why
from replay.cli.diff import between
from replay.cli.stats import stats
from replay.fork import command as fork
from replay.fork.options import WhatIfError
from replay.invocation import Question
from replay.log import log_set
from replay.log.blame import Life, PredicateError, bisect, blame, lives, predicate
from replay.log.find_log import find_log
from replay.log.labels import Labels
from replay.log.moments import MomentError
from replay.log.world import PEOPLE_KINDS, NotFoundError, World, living_at
from replay.output import render
from replay.output.to_plain import plain, record
from replay.verify.signed_heads import HeadError

EXAMPLES = """\
examples:
  replay why                      what went wrong?
  replay why web                  why did it end, and who did that?
  replay log --since 03:00        what happened since 3 o'clock
  replay at 'yesterday 14:30' ps  what was running then?
  replay report                   a page for the browser

`replay VERB --help` has more."""
ONE_LOG = frozenset({"backup", "export", "fork", "head", "stats"})
DIFF_KINDS = frozenset(PEOPLE_KINDS) - {"exec"}

OK, NO, UNREADABLE = 0, 1, 2


def main(argv: Sequence[str] | None = None) -> int:
    """The console script; returns the exit code."""
    arguments = parser().parse_args(argv)
    arguments.named = [*getattr(arguments, "early_log", ()), *getattr(arguments, "log", ())]
    arguments.paths = [log_set.file_of(Path(each)) for each in arguments.named] or [_found(arguments.verb)]
    arguments.path = arguments.paths[0]
    if arguments.verb in ONE_LOG and arguments.paths[1:]:
        return _complain(f"{arguments.verb} takes one --log", UNREADABLE)
    arguments.json = getattr(arguments, "json", False)
    try:
        return _answer(arguments)
    except BrokenPipeError:
        # `replay log | head` is not an error, and the interpreter's own flush at exit must not report one.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return OK
    except KeyboardInterrupt:
        return 130
    except NotFoundError as error:
        return _complain(str(error.args[0]), NO)
    except (MomentError, PredicateError, WhatIfError, HeadError, LogError, OSError) as error:
        return _complain(str(error), UNREADABLE)


def _found(verb: str) -> Path:
    path, is_guess = find_log()
    if is_guess and verb != "completion":
        host = os.environ.get("DOCKER_HOST")
        if host and verb == "backup":
            sys.exit(_complain(f"no engine answers at {host}: name the log to copy with --log", UNREADABLE))
        hint = f"no engine answers at {host}, and --log" if host else "DOCKER_HOST or --log"
        _complain(f"reading {path}; {hint} chooses another engine's log", OK)
    return path


def _answer(arguments: argparse.Namespace) -> int:
    if "proof" in arguments:
        return int(arguments.proof(arguments))
    with log_set.opened(arguments.paths) as sources:
        answer: Callable[[Question], int] = arguments.question
        code = answer(Question(arguments, sources, SystemClock()))
        sys.stdout.flush()
        return code


def _complain(message: str, code: int) -> int:
    sys.stderr.write(f"replay: {printable(message)}\n")
    return code


# -- questions ---------------------------------------------------------------------------------------------------------


def _show(question: Question) -> int:
    stream = question.stream(question.arguments.object)
    history = list(question.reader.history(stream))
    world = World({decider.name: decider for decider in EVERY_DECIDER}).advance(history)
    state = plain(world.states[stream])
    status = "ended" if world.ended(stream) else str(state.get("status", ""))
    if question.arguments.json:
        question.print_json(
            {"stream": stream, "ended": world.ended(stream), "state": state, "events": [record(one) for one in history]}
        )
    else:
        render.shown(question.out, world.label(stream), status, state, history)
    return OK


def _diff(question: Question) -> int:
    arguments = question.arguments
    first, second = question.moment(arguments.before, early=True), question.moment(arguments.after)
    if first.position > second.position:
        return _complain(f"{arguments.before} comes after {arguments.after}", UNREADABLE)
    kinds = None if arguments.all else DIFF_KINDS
    deciders = [each for each in EVERY_DECIDER if kinds is None or each.name in kinds]
    found = []
    for one in question.each:
        before, after = (living_at(one.reader, deciders, one.here(then).position) for then in (first, second))
        where = one.name and f"{one.name}: "
        found += [replace(change, label=where + change.label) for change in between(before, after)]
    question.print_json([plain(change) for change in found]) if arguments.json else render.changes(question.out, found)
    return OK


def _lives(question: Question) -> Iterator[Life]:
    """Return the states of the requested object, from its first event on."""
    stream = question.stream(question.arguments.object)
    decider = next(decider for decider in EVERY_DECIDER if decider.name == stream.partition(":")[0])
    return lives(decider, question.reader.history(stream))


def _blame(question: Question) -> int:
    field = question.arguments.field
    found = blame(_lives(question), field)
    if not found:
        return _complain(f"{question.arguments.object} has nothing at {field!r}", NO)
    if question.arguments.json:
        question.print_json([{"field": one.path, "value": one.value, "by": record(one.recorded)} for one in found])
    else:
        render.blamed(question.out, found)
    return OK


def _bisect(question: Question) -> int:
    found = bisect(_lives(question), predicate(question.arguments.predicate))
    if found is None:
        return _complain(f"{question.arguments.predicate!r} has never held for {question.arguments.object}", NO)
    if question.arguments.json:
        question.print_json({"event": record(found.recorded), "state": found.state})
    else:
        render.log_line(question.out, found.recorded, Labels(question.reader))
    return OK


def _stats(question: Question) -> int:
    reader = question.reader
    world = World({decider.name: decider for decider in EVERY_DECIDER}, tolerant=True)
    size = reader.path.stat().st_size + sum(segment.size for segment in reader.archive.segments)
    told = stats(reader.events(), world, size)
    question.print_json(plain(told)) if question.arguments.json else render.stats(question.out, told)
    return OK


# -- the parser --------------------------------------------------------------------------------------------------------


def parser() -> argparse.ArgumentParser:
    root = argparse.ArgumentParser(
        prog="replay",
        description="Ask the engine's log what happened, what was, and why. It is only read; the engine need not run.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[_common("early_log")],
    )
    root.add_argument("--version", action="version", version=f"Ishmael version {ENGINE_VERSION}")
    verbs = Verbs(root.add_subparsers(required=True, metavar="VERB", dest="verb"), _common("log"))
    why.add(verbs)
    log.add(verbs)
    at.add(verbs)
    diff = verbs.add(
        "diff", "objects that were created, removed or changed between two moments", "before", "after", question=_diff,
        examples="diff yesterday now\ndiff 02:00 04:00", moments=True,
    )  # fmt: skip
    diff.add_argument("-a", "--all", action="store_true", help="also execs, transfers, and reserved names and ports")
    publish.add(verbs)
    verbs.add("show", "an object and its events", "object", question=_in_any_log(_show), examples="show web")
    asked = verbs.add(
        "blame", "the event behind the value of each field of an object", "object", question=_in_any_log(_blame),
        examples="blame web\nblame web host.memory",
    )  # fmt: skip
    asked.add_argument("field", nargs="?", default="", metavar="FIELD", help="only this field and the fields below it")
    about = "the first event after which a condition was true: gone, FIELD, FIELD=VALUE, FIELD!=VALUE, FIELD~REGEX"
    verbs.add(
        "bisect", about, "object", "predicate", question=_in_any_log(_bisect), examples="bisect web status=exited"
    )
    fork.add(verbs)
    integrity.add(verbs)
    verbs.add("stats", "number and size of events", question=_stats)
    return root


def _common(log_dest: str) -> argparse.ArgumentParser:
    """The common options may be before or after the command. With SUPPRESS the later parser does not reset the earlier
    value; it would replace a list, so each has its own."""
    common = argparse.ArgumentParser(add_help=False)
    where = "the log, or its directory (default: that of the running engine); repeat it for several nodes"
    common.add_argument("--log", metavar="PATH", dest=log_dest, action="append", default=argparse.SUPPRESS, help=where)
    common.add_argument("--json", action="store_true", default=argparse.SUPPRESS, help="answer in JSON")
    return common


def _in_any_log(answer: Callable[[Question], int]) -> Callable[[Question], int]:
    return lambda question: question.in_any_log(answer)
