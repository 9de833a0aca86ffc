"""The commands `why` and `why-rebuilt`. They select the question that a word means, and print the answer.

The sentences are written in state_sentences.py for containers, image_network_volume.py for images, networks and
volumes, explain/content.py for layers and blobs, explain/swarm/nodes.py for a swarm, and rebuilt.py for builds.
"""

from __future__ import annotations

import contextlib
import shlex
from argparse import Namespace
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from engine.aggregates.system.refusal import RequestRefused
from engine.clock import SECOND_NS
from engine.gocompat import regexp
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation, UsageError
from replay.explain import refusals
from replay.explain.container.facts import why
from replay.explain.container.requested_ends import requested_ends
from replay.explain.content import why_content
from replay.explain.explanation import FAILURES_MAX, Explanation, Failure, steps
from replay.explain.failures.host import suspects
from replay.explain.failures.overview import failures_in
from replay.explain.image_network_volume import why_image, why_network, why_volume
from replay.explain.rebuilt import why_rebuilt
from replay.explain.swarm.nodes import SwarmExplainer
from replay.explain.swarm.tasks import TaskExplainer
from replay.history.timeline import Filter, timeline
from replay.log import swarm_objects
from replay.log.labels import Labels
from replay.log.log_end import end_of
from replay.log.lookup import find_stream
from replay.log.reader import LogReader
from replay.log.state import NotFoundError, StateAt, UnknownNameError
from replay.output.local_time import LocalTime
from replay.output.to_plain import plain, record, rfc3339

_TASK = regexp.compile(r"[^.]+\.\w+\.[0-9a-z]{25}")
LATELY_NS = 24 * 3600 * SECOND_NS
LATELY_EVENTS_MAX = 20_000


def add(commands: Commands) -> None:
    about = "the cause of a container's end or state; also for images, networks, volumes and a swarm"
    asked = commands.add(
        "why",
        about,
        run=_why,
        examples="why\nwhy --since monday\nwhy web\nwhy --all web\nwhy shop_default\nwhy swarm\nwhy web.1",
        moments=True,
    )
    help_ = "a name or an id; without one, the failures of the last 24 hours are listed, oldest first"
    asked.add_argument("object", nargs="?", default="", metavar="OBJECT", help=help_)
    asked.add_argument("-a", "--all", action="store_true", help="also print all its events")
    asked.add_argument("--since", metavar="MOMENT", default="", help="without an object: list the failures since then")
    about = "why a build did steps again: the last one, or one by its id or its image's name"
    rebuilt = commands.add(
        "why-rebuilt", about, run=_why_rebuilt, examples="why-rebuilt\nwhy-rebuilt app:v2 'pip install'"
    )
    rebuilt.add_argument("build", nargs="?", default="", metavar="BUILD")
    rebuilt.add_argument("step", nargs="?", default="", metavar="STEP", help="part of what it is called")


def _why(invocation: Invocation) -> int:
    arguments = invocation.arguments
    if not arguments.object:
        return _what_went_wrong(invocation)
    if arguments.since:
        raise UsageError("--since is for `replay why` without an object")
    times = LocalTime(invocation.clock.now_ns())
    invocation, told = _in_best_log(invocation, arguments.object, times)
    reader = invocation.reader
    if (arguments.all or arguments.json) and not told.steps:
        told = replace(told, steps=steps(tuple(timeline(reader, Filter(stream=told.stream)))))
    if arguments.json:
        invocation.print_json(_as_json(told))
        return 0
    render.story(invocation.out, replace(told, facts=_with_hint(told.facts, arguments)), times)
    if arguments.all:
        render.steps(invocation.out, told, Labels(reader))
    return 0


def _in_best_log(invocation: Invocation, word: str, times: LocalTime) -> tuple[Invocation, Explanation]:
    """A name means a task, then a container or the refused request for one, then any other object."""
    if _TASK.fullmatch(word):
        with contextlib.suppress(NotFoundError):
            return invocation.for_swarm, _of_word(invocation.for_swarm, word, times)
    try:
        invocation, told = invocation.in_any_log(lambda one: (one, _of_word(one, word, times)))
    except NotFoundError:
        latest = _latest_refusal(invocation.reader, word)
        if latest is None:
            raise
    else:
        latest = _latest_refusal(invocation.reader, word)
        if latest is None:
            return invocation, told
        if latest.refusal.denied or not told.stream.startswith(("network:", "volume:", "image:")):
            return invocation, replace(told, facts=(("refused", latest.sentence(times)), *told.facts))
    label = word.removeprefix("/")
    return invocation, Explanation(stream=latest.last.stream, label=label, verdict=latest.sentence(times), failure=True)


def _of_word(invocation: Invocation, word: str, times: LocalTime) -> Explanation:
    if invocation.reader.is_of_cluster:
        stories = TaskExplainer(SwarmExplainer(invocation.reader, invocation.sources, times))
        return stories.why(swarm_objects.find(invocation.reader, word))
    stream = find_stream(invocation.reader, word)
    return _of_stream(invocation, stream, times) if stream else _story(invocation, invocation.state_at(), word, times)


def _latest_refusal(reader: LogReader, word: str) -> refusals.Refused | None:
    """Return the latest refused request that named an object."""
    name = word.removeprefix("/")
    lately = reader.events(after=max(0, reader.head - LATELY_EVENTS_MAX), kinds=("refusal",))
    named = (one for one in lately if isinstance(one.event, RequestRefused) and one.event.refusal.subject == name)
    first = next(named, None)
    since = reader.events(after=first.position - 1, kinds=refusals.KINDS) if first else ()
    return next((each for each in reversed(refusals.refused(since)) if each.refusal.subject == name), None)


def _with_hint(facts: tuple[tuple[str, str], ...], arguments: Namespace) -> tuple[tuple[str, str], ...]:
    """Make the proposed command work for a log that was named, and leave it out if it is this one."""
    if arguments.all:
        return tuple(fact for fact in facts if fact[0] != "more")
    program = "replay " + "".join(f"--log {shlex.quote(path)} " for path in arguments.log_options)
    # With the user's own word, because the object's name may belong to another one by now.
    again = f"replay why --all {shlex.quote(arguments.object)}"
    facts = tuple((name, again if text.startswith("replay why --all ") else text) for name, text in facts)
    return tuple((name, program + text.removeprefix("replay ") if name == "more" else text) for name, text in facts)


def _what_went_wrong(invocation: Invocation) -> int:
    """Answer `replay why` without an object: list the failures of the last day, or of the log's last day."""
    log_end, now, since = invocation.log_end, invocation.clock.now_ns(), invocation.arguments.since
    found: list[Failure] = []
    ended: list[str] = []
    for one in invocation.per_log:
        reader, where = one.reader, one.log_name and f"{one.log_name}: "
        first = one.first_position(since) if since else reader.position_at((log_end or now) - LATELY_NS - 1) + 1
        events = list(reader.events(after=first - 1) if reader.is_of_cluster else suspects(reader, first))
        found += [replace(each, text=where + each.text) for each in failures_in(reader, one.sources, events)]
        lately = reader.events(after=max(first - 1, reader.head - LATELY_EVENTS_MAX), kinds=("container",))
        if not invocation.arguments.json:  # Programs get only failures.
            ended += [where + text for text in requested_ends(reader, lately, LocalTime(now))]
    found.sort(key=attrgetter("since_ms"))
    if invocation.arguments.json:
        invocation.print_json([plain(failure) for failure in found])
    else:
        render.failures(invocation.out, found, LocalTime(now), log_end, since)
        if len(found) >= FAILURES_MAX:
            invocation.out.print("These are only the newest failures. `replay report --until MOMENT` has earlier ones.")
        render.requested_ends(invocation.out, ended)
    return 0


def _as_json(told: Explanation) -> dict[str, Any]:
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
        "lately": told.lately,
        "facts": dict(told.facts),
        "steps": asked,
    }


def _why_rebuilt(invocation: Invocation) -> int:
    told = why_rebuilt(invocation.reader, invocation.arguments.build, invocation.arguments.step)
    invocation.print_json(plain(told)) if invocation.arguments.json else render.rebuilt(invocation.out, told)
    return 0


def _story(invocation: Invocation, engine_state: StateAt, word: str, times: LocalTime) -> Explanation:
    """Explain an object that was found by the beginning of its id, or content by its digest."""
    try:
        stream = engine_state.find(word, ("container", "image", "network", "volume"))
    except NotFoundError as error:
        try:
            return why_content(invocation.reader, engine_state, word)
        except UnknownNameError:
            raise error from None
    return _of_stream(invocation, stream, times)


def _of_stream(invocation: Invocation, stream: str, times: LocalTime) -> Explanation:
    reader, log_end = invocation.reader, end_of(invocation.reader)
    if not stream.startswith("container:"):
        told = _of_shared(reader, stream, times)
        end = f"{times.mark(log_end)}; later changes are not in it"
        return replace(told, facts=(*told.facts, ("log ends", end))) if log_end else told
    return why(reader, stream, times, reader.path.parent, log_end=log_end)


def _of_shared(reader: LogReader, stream: str, times: LocalTime) -> Explanation:
    match stream.partition(":")[0]:
        case "image":
            return why_image(reader, stream, times)
        case "network":
            return why_network(reader, stream, times)
        case _:
            return why_volume(reader, stream, times)
