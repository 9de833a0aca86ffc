"""The results of `replay why`: the explanation of one object, and the failures in a log."""

from collections.abc import Sequence

import msgspec

from engine.aggregates.decider import Recorded

CHANGES_MAX = 4
FAILURES_MAX = 50
"""The newest failures are reported."""


class Change(msgspec.Struct, frozen=True):
    """A line under "shortly before" or "lately" in the answer of `replay why`, such as a changed memory limit.

    Attributes:
        weight: Decides which changes are shown when there are too many; 0 is the most important.
    """

    time_ns: int
    text: str
    weight: int = 1


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """A group of events with a common origin, such as one API request, one engine start or one container exit.

    Attributes:
        asked_by: The actor of the first event.
    """

    correlation: str
    asked_by: str
    events: tuple[Recorded, ...]


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to `replay why OBJECT`.

    Attributes:
        verdict: The main sentences.
        has_lines: The line breaks in `verdict` are intended, and are printed. Otherwise they are shown escaped.
        failure: Something went wrong.
        output: The container's last lines of output.
        before: Changes shortly before the explained event.
        lately: `before` holds the object's most recent changes, and is headed "lately" instead of "shortly before".
            A container has this only while it runs. Images, networks and volumes have it even after their removal.
        facts: Further lines, as pairs of name and value.
        steps: The related events. They may be left out unless `--all` or `--json` asks for them.
    """

    stream: str
    label: str
    verdict: str
    has_lines: bool = False
    failure: bool = False
    output: tuple[str, ...] = ()
    before: tuple[Change, ...] = ()
    lately: bool = False
    facts: tuple[tuple[str, str], ...] = ()
    steps: tuple[Step, ...] = ()


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """One entry in the list of failures that `replay why` prints when it is given no object.

    Attributes:
        position: The position of the event that shows it.
        time_ms: When it happened, in unix milliseconds.
        since_ms: When it began, such as the first failure of a restart loop.
    """

    position: int
    time_ms: float
    since_ms: float
    text: str


def steps(events: Sequence[Recorded]) -> tuple[Step, ...]:
    """Group events by the request that caused them."""
    groups: dict[str, list[Recorded]] = {}
    for recorded in events:
        groups.setdefault(recorded.cause.correlation, []).append(recorded)
    return tuple(
        Step(correlation=correlation, asked_by=group[0].cause.actor, events=tuple(group))
        for correlation, group in groups.items()
    )
