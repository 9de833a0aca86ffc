"""`blame`, `bisect` and `stats` with a short history, and fields that appear and disappear."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from engine.aggregates.decider import Cause, Recorded
from replay.history.blame import PredicateError, Version, bisect, blame, predicate
from tests.support.models.counter import Added
from tests.support.models.story import WEB
from tests.unit.replay.conftest import Replay


def went(*states: dict[str, Any], actors: tuple[str, ...] = ()) -> Iterator[Version]:
    """Yield the history of an object with these states, at positions 1, 2, ... actors: by default the same person."""
    for position, state in enumerate(states, 1):
        cause = Cause(actor=actors[position - 1] if actors else "uid=0", correlation="c")
        recorded = Recorded(
            position=position, stream="counter:a", version=position, time_ns=position, cause=cause, event=Added()
        )
        yield Version(recorded=recorded, state=state, has_ended=position == len(states))


def test_each_field_is_blamed_on_the_event_that_set_it() -> None:
    story = went(
        {"name": "a", "limits": {"cpu": 1, "memory": 5}, "tags": ["x"], "ends": [{"ip": "1"}]},
        {"name": "b", "limits": {"cpu": 1, "memory": 6}, "tags": ["x", "y"], "ends": [{"ip": "1"}, {"ip": "2"}]},
        {"name": "b", "limits": {"cpu": 1, "memory": 6}, "tags": ["x", "y"], "ends": [{"ip": "1"}, {"ip": "3"}]},
    )
    fields = {attribution.path: (attribution.value, attribution.recorded.position) for attribution in blame(story)}
    assert fields == {
        "name": ("b", 2),
        "limits.cpu": (1, 1),
        "limits.memory": (6, 2),
        "tags": (["x", "y"], 2),
        "ends.0.ip": ("1", 2),
        "ends.1.ip": ("3", 3),
    }


def test_a_field_that_was_removed_and_set_again_is_blamed_on_the_last_event() -> None:
    story = went({"a": {"b": 1}}, {"a": None}, {"a": {"b": 1}})
    assert [(attribution.path, attribution.recorded.position) for attribution in blame(story)] == [("a.b", 3)]
    assert blame(went({"a": 1}, {"a": None})) == []


def test_blame_names_the_requester_and_ignores_case() -> None:
    story = went({}, {"host": {"Memory": 5}}, actors=("uid=7", "reactor:lifecycle"))
    assert [(attribution.path, attribution.actor) for attribution in blame(story, "host.memory")] == [
        ("host.Memory", "uid=7")
    ]
    story = went({}, {"host": {"Memory": 5}})
    assert bisect(story, predicate("host.memory=5")) is not None


@pytest.mark.parametrize(
    ("text", "position"),
    [
        ("status=running", 2), ("status!=created", 2), ("status~^exit", 3), ("code=137", 3), ("ends.0.ip=1", 2),
        ("oom", 3), ("oom=true", 3), ("gone", 4), ("absent", None), ("status=paused", None), ("absent=", 1),
    ],
)  # fmt: skip
def test_bisect_finds_the_first_event_after_which_the_predicate_holds(text: str, position: int | None) -> None:
    states = went(
        {"status": "created", "code": 0, "oom": False, "ends": []},
        {"status": "running", "code": 0, "oom": False, "ends": [{"ip": "1"}]},
        {"status": "exited", "code": 137, "oom": True, "ends": []},
        {"status": "removed", "code": 137, "oom": True, "ends": []},
    )
    actual = bisect(states, predicate(text))
    assert (actual.recorded.position if actual else None) == position


@pytest.mark.parametrize("text", ["", "a b", "=5", "status~("])
def test_an_invalid_predicate_is_refused(text: str) -> None:
    with pytest.raises(PredicateError):
        predicate(text)


def test_blame_names_who_and_when(replay: Replay) -> None:
    (image,) = replay.json("blame", "web", "image_id")
    assert image["by"]["name"] == "container.created"
    assert image["by"]["actor"].startswith("uid=1000")
    code = replay.json("blame", "job", "exit_code")[0]
    assert (code["value"], code["by"]["name"]) == (137, "container.exited")
    text = replay("blame", "job")
    assert "exit_code" in text
    assert "137" in text
    replay("blame", "job", "nothing.there")
    assert (replay.code, "has no field" in replay.complaint) == (1, True)


def test_bisect_answers_with_the_event_and_the_state(replay: Replay) -> None:
    actual = replay.json("bisect", "web", "status=running")
    assert (actual["event"]["name"], actual["state"]["status"]) == ("container.started", "running")
    assert replay.json("bisect", "web", "gone")["event"]["name"] == "container.removed"
    assert "exited with 137" in replay("bisect", "job", "oom_killed")
    replay("bisect", "web", "exit_code=99")
    assert (replay.code, "never been true" in replay.complaint) == (1, True)
    replay("bisect", "web", "a b")
    assert (replay.code, "not a valid condition" in replay.complaint) == (2, True)


def test_stats_count_everything_once(replay: Replay) -> None:
    stats = replay.json("stats")
    assert stats["events"] == replay.marks["end"]
    for counts in ("names", "actors", "days"):
        assert sum(count for _, count in stats[counts]) == stats["events"]
    containers = next(row for row in stats["objects"] if row["kind"] == "container")
    assert (containers["ever"], containers["living"]) == (3, 2)
    assert [name for name, _ in stats["actors"] if name.startswith("uid=")] == ["uid=1000 exe=/usr/bin/docker"]
    assert f"{stats['events']} events" in replay("stats")
    assert WEB not in replay("stats")
