"""The tables of life cycles are complete, every row has an owner, every status can be reached, and the diagrams are
current."""

from pathlib import Path

import pytest

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from scripts.reference import lifecycles
from scripts.reference.lifecycles import CONTAINER, OTHERS, Lifecycle

ROOT = Path(__file__).parents[2]
EVENTS = {decider.name: decider.events for decider in EVERY_DECIDER}
LEDGERS = {
    "backup",
    "timer",
    "build_cache",
    "cluster",
    "content",
    "cursor",
    "grants",
    "daemon",
    "conditions",
    "deployment",
    "disk",
    "drift",
    "format",
    "id_ranges",
    "image_name",
    "import",
    "manifest",
    "name",
    "ports",
    "prune",
    "volume_home",
    "refusal",
    "segment",
}
each_lifecycle = pytest.mark.parametrize("lifecycle", [CONTAINER, *OTHERS], ids=lambda lifecycle: lifecycle.name)


def test_every_aggregate_but_the_ledgers_has_a_table() -> None:
    assert {lifecycle.name for lifecycle in (CONTAINER, *OTHERS)} == set(EVENTS) - LEDGERS


@each_lifecycle
def test_every_event_has_a_row(lifecycle: Lifecycle) -> None:
    rows = {event for _, event in lifecycle.transitions} | set(lifecycle.unmoved)
    assert rows == set(EVENTS[lifecycle.name])


@each_lifecycle
def test_no_event_is_listed_both_as_a_transition_and_as_keeping_the_status(lifecycle: Lifecycle) -> None:
    twice = [
        (status, event)
        for event, statuses in lifecycle.unmoved.items()
        for status in statuses
        if (status, event) in lifecycle.transitions
    ]
    assert twice == []


@each_lifecycle
def test_every_row_names_its_owner(lifecycle: Lifecycle) -> None:
    assert all(owner for _, owner in lifecycle.transitions.values())


@each_lifecycle
def test_every_status_is_reachable_and_can_reach_a_final_status(lifecycle: Lifecycle) -> None:
    steps: dict = {}
    for (before, _), (after, _) in lifecycle.transitions.items():
        steps.setdefault(before, set()).add(after)

    def reached_from(start: object) -> set:
        reached, waiting = {start}, [start]
        while waiting:
            for status in steps.get(waiting.pop(), set()) - reached:
                reached.add(status)
                waiting.append(status)
        return reached

    assert reached_from(lifecycle.begin) == set(type(lifecycle.begin))
    assert all(lifecycle.ends & reached_from(status) for status in type(lifecycle.begin))


@each_lifecycle
def test_no_event_follows_a_final_status_unless_it_is_also_the_initial_status(lifecycle: Lifecycle) -> None:
    following = {before for before, _ in lifecycle.transitions} | set().union(*lifecycle.unmoved.values(), set())
    assert following & lifecycle.ends <= {lifecycle.begin}


def test_the_pages_of_lifecycles_are_current() -> None:
    assert lifecycles.stale(ROOT) == [], "run `python -m scripts.reference.lifecycles`"


def test_a_page_without_diagram_markers_is_rejected() -> None:
    with pytest.raises(ValueError, match="marks"):
        lifecycles.container_page("# Nothing to see")
