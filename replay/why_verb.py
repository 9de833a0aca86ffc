"""The commands `why` and `why-rebuilt`. They select the question that a word means, and print the answer.

The sentences are written in verdicts.py for containers, why_shared.py for images, networks and volumes, why_content.py
for layers and blobs, and rebuilt.py for builds.
"""

from __future__ import annotations

import shlex
from argparse import Namespace
from functools import partial
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from engine.aggregates.refusal import RequestRefused
from replay import refusals, render
from replay.arguments import Verbs
from replay.failures import failures
from replay.labels import Labels
from replay.local_time import LocalTime
from replay.lookup import find_stream
from replay.question import Question
from replay.reader import LogReader
from replay.rebuilt import why_rebuilt
from replay.timeline import Filter, timeline
from replay.timestamps import MomentError
from replay.to_plain import SECOND_NS, plain, record, rfc3339
from replay.why import Story, network_name, steps, why
from replay.why_content import why_content
from replay.why_shared import why_image, why_network, why_volume
from replay.world import NotFoundError, World

LATELY_NS = 24 * 3600 * SECOND_NS
LATELY_EVENTS_MAX = 20_000


def add(verbs: Verbs) -> None:
    about = "the cause of a container's end or state; also for images, networks and volumes"
    asked = verbs.add(
        "why",
        about,
        question=_why,
        examples="why\nwhy --since monday\nwhy web\nwhy --all web\nwhy shop_default",
        moments=True,
    )
    help_ = "a name or an id; without one, all failures of the last 24 hours are listed, oldest first"
    asked.add_argument("object", nargs="?", default="", metavar="OBJECT", help=help_)
    asked.add_argument("-a", "--all", action="store_true", help="also print all its events")
    asked.add_argument("--since", metavar="MOMENT", default="", help="without an object: list the failures since then")
    about = "why a build did steps again: the last one, or one by its id or its image's name"
    rebuilt = verbs.add(
        "why-rebuilt", about, question=_why_rebuilt, examples="why-rebuilt\nwhy-rebuilt app:v2 'pip install'"
    )
    rebuilt.add_argument("build", nargs="?", default="", metavar="BUILD")
    rebuilt.add_argument("step", nargs="?", default="", metavar="STEP", help="part of what it is called")


def _why(question: Question) -> int:
    arguments, reader = question.arguments, question.reader
    if not arguments.object:
        return _what_went_wrong(question)
    if arguments.since:
        raise MomentError("--since is for `replay why` without an object")
    times = LocalTime(question.clock.now_ns())
    told = _with_refusals(question, arguments.object, times)
    if (arguments.all or arguments.json) and not told.steps:
        told = replace(told, steps=steps(tuple(timeline(reader, Filter(stream=told.stream)))))
    if arguments.json:
        question.print_json(_as_json(told))
        return 0
    render.story(question.out, replace(told, facts=_with_hint(told.facts, arguments)), times)
    if arguments.all:
        render.steps(question.out, told, Labels(reader))
    return 0


def _with_refusals(question: Question, word: str, times: LocalTime) -> Story:
    """Explain an object, with the latest refused request that named it. That may be all that the log has of a name."""
    reader, name = question.reader, word.removeprefix("/")
    lately = reader.events(after=max(0, reader.head - LATELY_EVENTS_MAX), kinds=("refusal",))
    named = (one for one in lately if isinstance(one.event, RequestRefused) and one.event.refusal.subject == name)
    first = next(named, None)
    since = reader.events(after=first.position - 1, kinds=refusals.KINDS) if first else ()
    latest = next((each for each in reversed(refusals.refused(since)) if each.refusal.subject == name), None)
    try:
        stream = find_stream(reader, word)
        told = _of_stream(question, stream, times) if stream else _story(question, question.world(), word, times)
    except NotFoundError:
        if latest is None:
            raise
        return Story(stream=latest.last.stream, label=name, verdict=latest.sentence(times), failure=True)
    return replace(told, facts=(("refused", latest.sentence(times)), *told.facts)) if latest else told


def _with_hint(facts: tuple[tuple[str, str], ...], arguments: Namespace) -> tuple[tuple[str, str], ...]:
    """Make the proposed command work for a log that was named, and leave it out if it is this one."""
    if arguments.all:
        return tuple(fact for fact in facts if fact[0] != "more")
    if "log" not in arguments:
        return facts
    program = f"replay --log {shlex.quote(arguments.log)} "
    return tuple((name, program + text.removeprefix("replay ") if name == "more" else text) for name, text in facts)


def _what_went_wrong(question: Question) -> int:
    """Answer `replay why` without an object: list the failures of the last day, or of the log's last day."""
    reader, log_end, now = question.reader, question.log_end, question.clock.now_ns()
    since = question.arguments.since
    first = question.first(since) if since else reader.position_at((log_end or now) - LATELY_NS - 1) + 1
    first = max(first, reader.head - LATELY_EVENTS_MAX)
    events = list(reader.events(after=first - 1))
    newest_first = failures(reader, events, partial(network_name, reader), log_end=log_end)
    found = sorted(newest_first, key=attrgetter("since_ms"))
    if question.arguments.json:
        question.print_json([plain(failure) for failure in found])
    else:
        render.failures(question.out, found, LocalTime(now), log_end, since)
    return 0


def _as_json(told: Story) -> dict[str, Any]:
    asked = [
        {"correlation": step.correlation, "asked_by": step.asked_by, "events": [record(one) for one in step.events]}
        for step in told.steps
    ]
    return {
        "stream": told.stream,
        "verdict": told.verdict,
        "failure": told.failure,
        "output": list(told.output),
        "before": [{"time": rfc3339(change.time_ns), "what": change.text} for change in told.before],
        "facts": dict(told.facts),
        "steps": asked,
    }


def _why_rebuilt(question: Question) -> int:
    told = why_rebuilt(question.reader, question.arguments.build, question.arguments.step)
    question.print_json(plain(told)) if question.arguments.json else render.rebuilt(question.out, told)
    return 0


def _story(question: Question, world: World, word: str, times: LocalTime) -> Story:
    """Explain an object that was found by the beginning of its id, or content by its digest."""
    try:
        stream = world.find(word, ("container", "image", "network", "volume"))
    except NotFoundError as error:
        try:
            return why_content(question.reader, world, word)
        except NotFoundError:
            raise error from None
    return _of_stream(question, stream, times)


def _of_stream(question: Question, stream: str, times: LocalTime) -> Story:
    reader, log_end = question.reader, question.log_end
    if not stream.startswith("container:"):
        told = _of_shared(reader, stream, times)
        end = f"{times.mark(log_end)}; later changes are not in it"
        return replace(told, facts=(*told.facts, ("log ends", end))) if log_end else told
    return why(reader, stream, times, reader.path.parent, log_end=log_end)


def _of_shared(reader: LogReader, stream: str, times: LocalTime) -> Story:
    match stream.partition(":")[0]:
        case "image":
            return why_image(reader, stream, times)
        case "network":
            return why_network(reader, stream, times)
        case _:
            return why_volume(reader, stream, times)
