"""`blame` with a short history, and fields that appear and disappear."""

from collections.abc import Iterator
from typing import Any

from engine.aggregates.decider import Cause, Recorded
from replay.history.blame import Version, blame
from tests.support.models.counter import Added
from tests.unit.replay.conftest import Replay


def went(*states: dict[str, Any], actors: tuple[str, ...] = ()) -> Iterator[Version]:
    """Yield the history of an object with these states, at positions 1, 2, ... actors: by default the same person."""
    for position, state in enumerate(states, 1):
        cause = Cause(actor=actors[position - 1] if actors else "uid=0", correlation="c")
        recorded = Recorded(
            position=position, stream="counter:a", version=position, time_ns=position, cause=cause, event=Added()
        )
        yield Version(recorded=recorded, state=state)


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


def test_two_people_with_the_same_trace_id_are_each_blamed_for_their_own_change() -> None:
    story = went({"cpu": 1}, {"cpu": 1, "memory": 5}, actors=("uid=7", "uid=8"))
    assert [(change.path, change.actor) for change in blame(story)] == [("cpu", "uid=7"), ("memory", "uid=8")]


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
