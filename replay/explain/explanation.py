"""The results of `replay why`: the explanation of one object, and the failures in a log."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from engine.aggregates.decider import Recorded

CHANGES_MAX = 4
FAILURES_MAX = 50
"""The newest failures are reported."""


class Change(msgspec.Struct, frozen=True):
    """weight: its importance; 0 is the highest."""

    time_ns: int
    text: str
    weight: int = 1


class Step(msgspec.Struct, frozen=True, kw_only=True):
    """The events that resulted from one request, start-up or exit. asked_by: the first actor."""

    correlation: str
    asked_by: str
    events: tuple[Recorded, ...]


class Explanation(msgspec.Struct, frozen=True, kw_only=True):
    """An answer. output: the container's last lines of output. before: changes shortly before, or, with lately, the
    latest changes. facts: pairs of name and value. steps: all related events, if they were requested."""

    stream: str
    label: str
    verdict: str
    failure: bool = False
    output: tuple[str, ...] = ()
    before: tuple[Change, ...] = ()
    lately: bool = False
    facts: tuple[tuple[str, str], ...] = ()
    steps: tuple[Step, ...] = ()


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """position: of the event that shows it. since_ms: the time of the first failure of a restart loop, else time_ms."""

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
