"""Lists an engine's conditions as failures, for `replay why` and for the report.

A condition is a problem that the engine reports while it lasts, such as a full disk (docs/guides/monitor.md).
"""

from collections.abc import Iterator

from engine.aggregates.decider import Recorded
from engine.aggregates.system.conditions import HOST, ConditionCleared, ConditionRaised
from replay.explain.explanation import Failure
from replay.log.reader import LogReader
from replay.output.local_time import LocalTime

CLEARED_MAX = 10
"""Conditions that come and go must not push the failures of containers out of the list."""


def condition_failures(reader: LogReader, first: int, last: int) -> Iterator[Failure]:
    """Yield a `Failure` for the problems (conditions), such as a full disk, that the engine had in a range of the log.

    These are all that were still open at the position `last`, and the latest `CLEARED_MAX` that ended between `first`
    and `last`.
    """
    raised: dict[str, Recorded] = {}
    cleared: list[tuple[Recorded, Recorded]] = []
    for recorded in reader.history(f"conditions:{HOST}", upto=last):
        if isinstance(recorded.event, ConditionRaised):
            raised[recorded.event.condition.key] = recorded
        elif isinstance(recorded.event, ConditionCleared):
            start = raised.pop(recorded.event.condition.key, None)
            if start is not None and recorded.position >= first:
                cleared.append((start, recorded))
    for start, end in cleared[-CLEARED_MAX:]:
        yield _failure(start, end)
    for start in raised.values():
        yield _failure(start, None)


def _failure(start: Recorded, end: Recorded | None) -> Failure:
    assert isinstance(start.event, ConditionRaised), "it begins a condition"
    condition = start.event.condition
    cause = condition.cause[:1].upper() + condition.cause[1:]
    if end is None:
        text = f"{cause}. This has not ended. {condition.remedy}"
    else:
        text = f"{cause}. This ended {LocalTime(end.time_ns, yesterday=False).at(end.time_ns)}."
    return Failure(position=start.position, time_ms=start.time_ns / 1e6, since_ms=condition.since / 1e6, text=text)
