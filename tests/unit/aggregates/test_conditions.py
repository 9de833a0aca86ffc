"""Conditions are recorded when they begin, change their severity, and end."""

from msgspec.structs import replace

from engine.aggregates.system.conditions import (
    ConditionCleared,
    ConditionRaised,
    ConditionsState,
    ReportConditions,
    decide,
    evolve,
)
from engine.aggregates.values.condition import Condition, Severity

DISK = Condition(kind="disk", cause="9 MiB are free", remedy="Prune.", since=1)
HEALTHY = ConditionsState(host="host")
FULL = evolve(HEALTHY, ConditionRaised(condition=DISK))


def test_a_new_condition_is_raised() -> None:
    assert decide(HEALTHY, ReportConditions(conditions=(DISK,))) == (ConditionRaised(condition=DISK),)


def test_changed_numbers_in_the_cause_produce_no_event() -> None:
    assert decide(FULL, ReportConditions(conditions=(replace(DISK, cause="8 MiB are free"),))) == ()


def test_a_changed_severity_raises_the_condition_again() -> None:
    milder = replace(DISK, severity=Severity.WARNING)
    assert decide(FULL, ReportConditions(conditions=(milder,))) == (ConditionRaised(condition=milder),)


def test_a_condition_that_is_no_longer_reported_is_cleared() -> None:
    (cleared,) = decide(FULL, ReportConditions(conditions=()))
    assert cleared == ConditionCleared(condition=DISK)
    assert evolve(FULL, cleared) == HEALTHY
