"""The command line of `replay`: the commands, and the functions that execute them.

Exit codes: 0 success (for `verify`: the log is intact), 1 negative result (no such object, a damaged log), 2 invalid
question or unreadable log.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from msgspec.structs import replace

from engine.aggregates.cluster_catalog import EVERY_DECIDER
from engine.aggregates.decider import Recorded
from engine.api.http.versions import ENGINE_VERSION
from engine.clock import SystemClock
from engine.eventlog.codec import EventCodec, LogError
from engine.printable import printable, printable_json
from replay import integrity, publish, render, tables, why_verb
from replay.arguments import Verbs
from replay.blame import Life, PredicateError, bisect, blame, lives, predicate
from replay.diff import between
from replay.find_log import find_log
from replay.fork import question as fork
from replay.fork.options import WishError
from replay.labels import FEW_EVENTS, Labeller, Labels
from replay.local_time import LocalTime
from replay.lookup import find_stream
from replay.question import Question
from replay.reader import LogReader
from replay.signed_heads import HeadError
from replay.stats import stats
from replay.timeline import Filter, timeline
from replay.timestamps import MomentError
from replay.to_plain import plain, record
from replay.world import PEOPLE_KINDS, NotFoundError, World, living_at

EXAMPLES = """\
examples:
  replay why                      what went wrong?
  replay why web                  why did it end, and who did that?
  replay log --since 03:00        what happened since 3 o'clock
  replay at 'yesterday 14:30' ps  what was running then?
  replay report                   a page for the browser

`replay VERB --help` has more."""
FOLLOW_S = 0.25
DIFF_KINDS = frozenset(PEOPLE_KINDS) - {"exec"}

OK, NO, UNREADABLE = 0, 1, 2


def main(argv: Sequence[str] | None = None) -> int:
    """The console script; returns the exit code."""
    arguments = parser().parse_args(argv)
    path = Path(arguments.log) if "log" in arguments else find_log()
    with contextlib.suppress(PermissionError):  # reported when the log is opened
        if path.is_dir():
            path = path / "events.db"
    arguments.path = path
    arguments.json = getattr(arguments, "json", False)
    try:
        return _answer(arguments, path)
    except BrokenPipeError:
        # `replay log | head` is not an error, and the interpreter's own flush at exit must not report one.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return OK
    except KeyboardInterrupt:
        return 130
    except NotFoundError as error:
        return _complain(str(error.args[0]), NO)
    except (MomentError, PredicateError, WishError, HeadError, LogError, OSError) as error:
        return _complain(str(error), UNREADABLE)


def _answer(arguments: argparse.Namespace, path: Path) -> int:
    if "proof" in arguments:
        return int(arguments.proof(arguments))
    codec = EventCodec(event for decider in EVERY_DECIDER for event in decider.events)
    with LogReader(path, codec) as reader:
        answer: Callable[[Question], int] = arguments.question
        code = answer(Question(arguments, reader, SystemClock()))
        sys.stdout.flush()
        return code


def _complain(message: str, code: int) -> int:
    sys.stderr.write(f"replay: {printable(message)}\n")
    return code


# -- questions ---------------------------------------------------------------------------------------------------------


def _log(question: Question) -> int:
    arguments, reader = question.arguments, question.reader
    word = arguments.object or arguments.word
    first, last = question.first(arguments.since), question.last(arguments.until)
    wanted = Filter(
        stream=_stream(question, word) if word else "",
        actor=arguments.actor,
        correlation=arguments.correlation,
        name=arguments.name,
        brief=not (arguments.all or arguments.json or arguments.name or arguments.correlation),
        first=first,
        last=last,
    )
    few = bool(word or arguments.limit or arguments.json) or last - first < FEW_EVENTS
    names = Labels(reader) if few else question.world(tolerant=True)
    if arguments.until or last:
        for recorded in timeline(reader, wanted, limit=arguments.limit):
            _tell(question, recorded, names)
    if arguments.follow:
        _follow(question, wanted, last)
    return OK


def _stream(question: Question, word: str) -> str:
    """Return the stream that a word means. Most are found by the ledger of names, others by reading the whole log."""
    with contextlib.suppress(NotFoundError):
        found = find_stream(question.reader, word)
        if found is not None:
            return found
    return question.world(tolerant=True).find(word)


def _tell(question: Question, recorded: Recorded, names: Labeller) -> None:
    if question.arguments.json:
        sys.stdout.write(printable_json(json.dumps(record(recorded), ensure_ascii=False)) + "\n")
    elif question.arguments.all:
        render.log_line(question.out, recorded, names)
    else:
        render.brief_line(question.out, recorded, names, LocalTime(question.clock.now_ns()))


def _follow(question: Question, wanted: Filter, position: int) -> None:
    """Print new events until interrupted. The file is opened again each time, because the engine may be restarted."""
    codec = EventCodec(event for decider in EVERY_DECIDER for event in decider.events)
    wanted = replace(wanted, last=None)
    while True:
        sys.stdout.flush()
        time.sleep(FOLLOW_S)
        with LogReader(question.reader.path, codec) as reader:
            names = Labels(reader)
            for recorded in reader.events(after=position):
                position = recorded.position
                if wanted.matches(recorded):
                    _tell(question, recorded, names)


def _show(question: Question) -> int:
    stream = _stream(question, question.arguments.object)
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


def _at(question: Question) -> int:
    arguments = question.arguments
    then = question.moment(arguments.moment)
    if question.log_end and then.is_now and not arguments.json:
        times = LocalTime(question.clock.now_ns())
        sys.stderr.write(f"replay: the log ends {times.at(question.log_end)}; this is the state then\n")
    kind = {"ps": "container"}.get(arguments.view, arguments.view.rstrip("s"))
    deciders = EVERY_DECIDER if arguments.view == "inspect" else [each for each in EVERY_DECIDER if each.name == kind]
    world = living_at(question.reader, deciders, then.position)
    if arguments.view == "inspect":
        if not arguments.object:
            return _complain("inspect needs an object", UNREADABLE)
        try:
            stream = world.find(arguments.object)
        except NotFoundError:
            # The word is a former name, or the object had ended by then, so the whole history is needed.
            world = question.world(then.position)
            stream = world.find(arguments.object)
        state = plain(world.states[stream])
        question.print_json(state) if arguments.json else render.document(question.out, state)
        return OK
    if arguments.json:
        states = [state for state in world.living(kind) if kind != "container" or arguments.all or state.alive]
        question.print_json([plain(state) for state in states])
        return OK
    match arguments.view:
        case "ps":
            render.table(question.out, tables.containers(world, then.time_ns, all_=arguments.all))
        case "images":
            render.table(question.out, tables.images(world, then.time_ns))
        case "networks":
            render.table(question.out, tables.networks(world))
        case _:
            render.table(question.out, tables.volumes(world))
    return OK


def _diff(question: Question) -> int:
    arguments, reader = question.arguments, question.reader
    first, second = question.moment(arguments.before, early=True), question.moment(arguments.after)
    if first.position > second.position:
        return _complain(f"{arguments.before} comes after {arguments.after}", UNREADABLE)
    kinds = None if arguments.all else DIFF_KINDS
    deciders = [each for each in EVERY_DECIDER if kinds is None or each.name in kinds]
    found = between(living_at(reader, deciders, first.position), living_at(reader, deciders, second.position))
    question.print_json([plain(change) for change in found]) if arguments.json else render.changes(question.out, found)
    return OK


def _lives(question: Question) -> Iterator[Life]:
    """Return the states of the requested object, from its first event on."""
    stream = _stream(question, question.arguments.object)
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
    # The common options may be before or after the command; with SUPPRESS the later parser does not reset the earlier
    # value.
    common = argparse.ArgumentParser(add_help=False)
    where = "the log, or its directory (default: that of the running engine)"
    common.add_argument("--log", metavar="PATH", default=argparse.SUPPRESS, help=where)
    common.add_argument("--json", action="store_true", default=argparse.SUPPRESS, help="answer in JSON")
    root = argparse.ArgumentParser(
        prog="replay",
        description="Ask the engine's log what happened, what was, and why. Reads only; the engine need not run.",
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        parents=[common],
    )
    root.add_argument("--version", action="version", version=f"Ishmael version {ENGINE_VERSION}")
    verbs = Verbs(root.add_subparsers(required=True, metavar="VERB", dest="verb"), common)
    why_verb.add(verbs)
    _add_log(verbs)
    examples = "at 03:00 ps\nat 'yesterday 14:30' ps -a\nat '10m ago' inspect web"
    at = verbs.add(
        "at", "Docker's output at an earlier moment", "moment", question=_at, examples=examples, moments=True
    )
    at.add_argument("view", choices=("ps", "images", "networks", "volumes", "inspect"))
    at.add_argument("object", nargs="?", default="", help="for inspect: a name, an id, or its beginning")
    at.add_argument("-a", "--all", action="store_true", help="for ps: also containers that were not running")
    diff = verbs.add(
        "diff", "objects that were created, removed or changed between two moments", "before", "after", question=_diff,
        examples="diff yesterday now\ndiff 02:00 04:00", moments=True,
    )  # fmt: skip
    diff.add_argument("-a", "--all", action="store_true", help="also execs, transfers, and reserved names and ports")
    publish.add(verbs)
    verbs.add("show", "an object and its events", "object", question=_show, examples="show web")
    asked = verbs.add(
        "blame", "the event behind the value of each field of an object", "object", question=_blame,
        examples="blame web\nblame web host.memory",
    )  # fmt: skip
    asked.add_argument("field", nargs="?", default="", metavar="FIELD", help="only this field and the fields below it")
    about = "the first event after which a condition was true: gone, FIELD, FIELD=VALUE, FIELD!=VALUE, FIELD~REGEX"
    verbs.add("bisect", about, "object", "predicate", question=_bisect, examples="bisect web status=exited")
    fork.add(verbs)
    integrity.add(verbs)
    verbs.add("stats", "number and size of events", question=_stats)
    return root


def _add_log(verbs: Verbs) -> None:
    examples = "log web\nlog --since 'last night' --until 'last night'\nlog -n 20 -f\nlog --actor carol --since today"
    verb = verbs.add("log", "what happened, one event per line", question=_log, examples=examples, moments=True)
    verb.add_argument("word", nargs="?", default="", metavar="OBJECT", help="a name, an id, or its beginning")
    verb.add_argument("-a", "--all", action="store_true", help="also the engine's bookkeeping, with positions and ids")
    verb.add_argument("--object", default="", metavar="OBJECT", help="the same as the argument")
    verb.add_argument("--actor", default="", metavar="TEXT", help="only events by this person or program: carol, uid=0")
    verb.add_argument("--correlation", default="", metavar="ID", help="only the results of one request")
    verb.add_argument("--name", default="", metavar="PATTERN", help="only events with this name: 'container.*'")
    verb.add_argument("--since", default="", metavar="MOMENT", help="only events from then on")
    verb.add_argument("--until", default="", metavar="MOMENT", help="only events until then")
    verb.add_argument("-n", "--limit", type=int, default=0, metavar="N", help="print only the last N")
    verb.add_argument("-f", "--follow", action="store_true", help="keep printing new events")
