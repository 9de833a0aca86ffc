"""The commands `why` and `why-rebuilt`: they find the object that a name means, and print its explanation.

The sentences are written in `replay.explain`.
"""

import contextlib
from argparse import SUPPRESS, Namespace
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from engine.aggregates.catalog import MEMBERSHIP
from engine.aggregates.swarm.membership import SELF
from engine.aggregates.system.refusal import RequestRefused
from engine.lib import shell
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat import regexp
from engine.lib.gocompat.rfc3339 import fixed_time_of
from replay.cli import render
from replay.cli.arguments import Commands
from replay.cli.invocation import Invocation, UsageError
from replay.explain import refusals
from replay.explain.container.facts import why
from replay.explain.container.group import find_members, label_value, why_group
from replay.explain.container.requested_ends import requested_ends
from replay.explain.content import why_content
from replay.explain.explanation import FAILURES_MAX, Explanation, Failure, steps
from replay.explain.failures.host import suspects
from replay.explain.failures.overview import failures_in
from replay.explain.image_network_volume import why_image, why_network, why_volume
from replay.explain.rebuilt import why_rebuilt
from replay.explain.snapshot import why_snapshot
from replay.explain.swarm.nodes import SwarmExplainer
from replay.explain.swarm.tasks import TaskExplainer
from replay.explain.undo import undo_facts
from replay.explain.upgrade import lone_upgrade_facts, rollback_facts, why_project
from replay.history.timeline import Filter, timeline
from replay.log import swarm_objects
from replay.log.labels import Labels
from replay.log.log_end import end_of
from replay.log.lookup import find_stream, namesakes
from replay.log.reader import LogReader
from replay.log.state import NotFoundError, StateAt, UnknownNameError
from replay.output.local_time import LocalTime
from replay.output.people import is_container
from replay.output.to_plain import plain, record

_TASK_NAME = regexp.compile(r"[^.]+\.\w+\.[0-9a-z]{25}")
_ASK_A_MANAGER = "This node is a worker of a swarm: ask a manager about services, tasks and nodes."
RECENT_NS = 24 * 3600 * SECOND_NS
OWN_REFUSALS_MAX = 3
RECENT_EVENTS_MAX = 20_000


def add(commands: Commands) -> None:
    summary = "the cause of a container's end or state; also for images, networks, volumes, pods and a swarm"
    parser = commands.add(
        "why",
        summary,
        run=_why,
        examples="why\nwhy --since monday\nwhy web\nwhy --all web\nwhy shop_default\nwhy swarm\nwhy web.1\n"
        "why NAMESPACE/POD\nwhy ALLOCATION",
        moments=True,
    )
    help_ = "a name or an id; without one, the failures of the last 24 hours are listed, oldest first"
    parser.add_argument("object", nargs="?", default="", metavar="OBJECT", help=help_)
    parser.add_argument("-a", "--all", action="store_true", help="also print all its events")
    parser.add_argument("--since", metavar="MOMENT", default="", help="without an object: list the failures since then")
    parser.add_argument("--for-docker", action="store_true", help=SUPPRESS)  # The engine runs this for `docker why`.
    summary = "why a build ran steps again: the last build, or one selected by its id or image name"
    rebuilt = commands.add(
        "why-rebuilt", summary, run=_why_rebuilt, examples="why-rebuilt\nwhy-rebuilt app:v2 'pip install'"
    )
    rebuilt.add_argument("build", nargs="?", default="", metavar="BUILD")
    rebuilt.add_argument("step", nargs="?", default="", metavar="STEP", help="a part of the step's name")


def _why(invocation: Invocation) -> int:
    arguments = invocation.arguments
    if not arguments.object:
        return _what_went_wrong(invocation)
    if arguments.since:
        raise UsageError("--since cannot be used with an object")
    times = LocalTime(invocation.clock.now_ns())
    invocation, explanation = _explain(invocation, arguments.object, times)
    reader = invocation.reader
    if (arguments.all or arguments.json) and not explanation.steps:
        explanation = replace(explanation, steps=steps(tuple(timeline(reader, Filter(stream=explanation.stream)))))
    if arguments.json:
        invocation.print_json(_as_json(explanation))
        return 0
    render.explained(invocation.out, replace(explanation, facts=_with_hint(explanation.facts, arguments)), times)
    if arguments.all:
        render.steps(invocation.out, explanation, Labels(reader))
    return 0


def _explain(invocation: Invocation, reference: str, times: LocalTime) -> tuple[Invocation, Explanation]:
    """Explain what a name means: a task, else a container or the refused request for one, else any other object."""
    if _TASK_NAME.fullmatch(reference):
        with contextlib.suppress(NotFoundError):
            return invocation.for_swarm, _explain_in_log(invocation.for_swarm, reference, times)
    try:
        invocation, explanation = invocation.in_any_log(lambda log: (log, _explain_in_log(log, reference, times)))
    except NotFoundError as error:
        latest = _latest_refusal(invocation.reader, reference)
        if latest is None and _is_of_worker(invocation):
            raise NotFoundError(f"{error}. {_ASK_A_MANAGER}") from error
        if latest is None:
            raise
    else:
        latest = _latest_refusal(invocation.reader, reference)
        denials = [group for group in _own_refusals(invocation.reader, explanation.stream) if group != latest]
        facts = [("its requests", group.sentence(times)) for group in denials[-OWN_REFUSALS_MAX:]]
        explanation = replace(explanation, facts=(*facts, *explanation.facts))
        if latest is None:
            return invocation, explanation
        if latest.refusal.denied or not explanation.stream.startswith(("network:", "volume:", "image:")):
            return invocation, replace(explanation, facts=(("refused", latest.sentence(times)), *explanation.facts))
    label = reference.removeprefix("/")
    return invocation, Explanation(stream=latest.last.stream, label=label, verdict=latest.sentence(times), failure=True)


def _is_of_worker(invocation: Invocation) -> bool:
    """Whether the log is that of a swarm's node, and the swarm's own log is not at hand."""
    if any(source.reader.is_of_cluster for source in invocation.sources):
        return False
    membership = StateAt({MEMBERSHIP.name: MEMBERSHIP}, tolerant=True)
    state = membership.advance(invocation.reader.history(MEMBERSHIP.stream(SELF))).states.get(MEMBERSHIP.stream(SELF))
    return state is not None and state.joined and not state.peer


def _explain_in_log(invocation: Invocation, reference: str, times: LocalTime) -> Explanation:
    if invocation.reader.is_of_cluster:
        explainer = TaskExplainer(SwarmExplainer(invocation.reader, invocation.sources, times))
        return explainer.why(swarm_objects.find(invocation.reader, reference))
    try:
        stream = find_stream(invocation.reader, reference, any_project=True)
    except UnknownNameError:
        if explanation := _explain_group(invocation.reader, reference, times):
            return explanation
        raise
    if stream:
        explanation = _explain_stream(invocation, stream, times)
        others = " or ".join(namesakes(invocation.reader, reference, stream))
        hint = [("same name", f"you can also ask about {others}")] if others else []
        return replace(explanation, facts=(*hint, *explanation.facts))
    return _explain_group(invocation.reader, reference, times) or _explain_by_prefix(
        invocation, invocation.state_at(), reference, times
    )


def _explain_group(reader: LogReader, reference: str, times: LocalTime) -> Explanation | None:
    """Explain a pod or an allocation, if the reference means one."""
    value = label_value(reference)
    if not value:
        return None
    members = find_members(reader.events(kinds=("container",), mentioning=f"label:{value}"), reference)
    return why_group(reader, members, times, reader.path.parent, log_end=end_of(reader)) if members else None


def _latest_refusal(reader: LogReader, reference: str) -> refusals.RefusalGroup | None:
    """Return the latest refused request that named an object."""
    name = reference.removeprefix("/")
    names = (name, f"{name}:latest")
    recent = reader.events(after=max(0, reader.head - RECENT_EVENTS_MAX), kinds=("refusal",))
    matching = (
        recorded
        for recorded in recent
        if isinstance(recorded.event, RequestRefused) and recorded.event.refusal.subject in names
    )
    first = next(matching, None)
    later_events = reader.events(after=first.position - 1, kinds=refusals.KINDS) if first else ()
    return next((group for group in reversed(refusals.refused(later_events)) if group.refusal.subject in names), None)


def _own_refusals(reader: LogReader, stream: str) -> list[refusals.RefusalGroup]:
    """Return the refused requests that a container has made through a socket; none for another object."""
    kind, _, container_id = stream.partition(":")
    if kind != "container":
        return []
    recent = reader.events(after=max(0, reader.head - RECENT_EVENTS_MAX), kinds=("refusal",))
    return refusals.refused(recorded for recorded in recent if is_container(recorded.cause.actor, container_id))


def _with_hint(facts: tuple[tuple[str, str], ...], arguments: Namespace) -> tuple[tuple[str, str], ...]:
    """Make the proposed command work for a log that was named, and leave it out if it is this one."""
    if arguments.all:
        return tuple(fact for fact in facts if fact[0] != "more")
    log_options = shell.joined(" ", (t"--log {path:path}" for path in arguments.log_options))
    program = shell.command(t"replay {log_options}")
    # With the user's own argument, because the object's name may belong to another one by now.
    command = shell.command(t"replay why --all {arguments.object:operand}")
    facts = tuple((name, command if text.startswith("replay why --all ") else text) for name, text in facts)

    def runnable(hint: str) -> str:
        is_plugin = arguments.for_docker and hint.startswith("replay why ")
        return ("docker" if is_plugin else program) + hint.removeprefix("replay")

    return tuple((name, runnable(text) if name == "more" else text) for name, text in facts)


def _what_went_wrong(invocation: Invocation) -> int:
    """Answer `replay why` without an object: list the failures of the last day, or of the log's last day."""
    log_end = invocation.log_end
    now = invocation.clock.now_ns()
    since = invocation.arguments.since
    failures: list[Failure] = []
    ended: list[str] = []
    for log in invocation.per_log:
        reader = log.reader
        prefix = log.log_name and f"{log.log_name}: "
        first = log.first_position(since) if since else reader.position_at((log_end or now) - RECENT_NS - 1) + 1
        events = list(reader.events(after=first - 1) if reader.is_of_cluster else suspects(reader, first))
        failures += [
            replace(failure, text=prefix + failure.text) for failure in failures_in(reader, log.sources, events)
        ]
        recent = reader.events(after=max(first - 1, reader.head - RECENT_EVENTS_MAX), kinds=("container",))
        if not invocation.arguments.json:  # Programs get only failures.
            ended += [prefix + text for text in requested_ends(reader, recent, LocalTime(now))]
    failures.sort(key=attrgetter("since_ms"))
    if invocation.arguments.json:
        invocation.print_json([plain(failure) for failure in failures])
    else:
        render.failures(invocation.out, failures, LocalTime(now), log_end, since)
        if len(failures) >= FAILURES_MAX:
            invocation.out.print("These are only the newest failures. `replay report --until MOMENT` has earlier ones.")
        render.requested_ends(invocation.out, ended)
        if _is_of_worker(invocation):
            invocation.out.print(_ASK_A_MANAGER)
    return 0


def _as_json(explanation: Explanation) -> dict[str, Any]:
    step_documents = [
        {
            "correlation": step.correlation,
            "asked_by": step.asked_by,
            "events": [record(recorded) for recorded in step.events],
        }
        for step in explanation.steps
    ]
    return {
        "stream": explanation.stream,
        "verdict": explanation.verdict,
        "failure": explanation.failure,
        "output": list(explanation.output),
        "before": [{"time": fixed_time_of(change.time_ns), "what": change.text} for change in explanation.before],
        "lately": explanation.lately,
        "facts": dict(explanation.facts),
        "steps": step_documents,
    }


def _why_rebuilt(invocation: Invocation) -> int:
    build = why_rebuilt(invocation.reader, invocation.arguments.build, invocation.arguments.step)
    if invocation.arguments.json:
        invocation.print_json(plain(build))
    else:
        render.rebuilt(invocation.out, build)
    return 0


def _explain_by_prefix(invocation: Invocation, engine_state: StateAt, reference: str, times: LocalTime) -> Explanation:
    """Explain an object that was found by the beginning of its id, or content by its digest."""
    try:
        stream = engine_state.find(reference, ("container", "image", "network", "volume"))
    except NotFoundError as error:
        try:
            return why_content(invocation.reader, engine_state, reference)
        except UnknownNameError:
            raise error from None
    return _explain_stream(invocation, stream, times)


def _explain_stream(invocation: Invocation, stream: str, times: LocalTime) -> Explanation:
    reader = invocation.reader
    log_end = end_of(invocation.reader)
    if not stream.startswith("container:"):
        explanation = _explain_image_network_volume(reader, stream, times)
        end = (("log ends", f"{times.mark(log_end)}; later changes are not in it"),) if log_end else ()
        explanation = replace(explanation, facts=(*explanation.facts, *end))
    else:
        explanation = why(reader, stream, times, reader.path.parent, log_end=log_end)
        of_upgrades = (*lone_upgrade_facts(reader, stream), *rollback_facts(reader, stream, times))
        explanation = replace(explanation, facts=(*of_upgrades, *explanation.facts))
    return replace(explanation, facts=(*undo_facts(reader, stream, times), *explanation.facts))


def _explain_image_network_volume(reader: LogReader, stream: str, times: LocalTime) -> Explanation:
    match stream.partition(":")[0]:
        case "image":
            return why_image(reader, stream, times)
        case "network":
            return why_network(reader, stream, times)
        case "upgrade":
            return why_project(reader, stream, times, reader.path.parent, log_end=end_of(reader))
        case "snapshot":
            return why_snapshot(reader, stream, times)
        case _:
            return why_volume(reader, stream, times)
