"""The stored format: every event can be read back, including those of older versions."""

from pathlib import Path
from typing import ClassVar

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from engine.aggregates.builder.build import BuildStepDone
from engine.aggregates.decider import Cause, Event
from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.eventlog.codec import EventCodec, LogError, UnknownEventError
from scripts.reference import events
from tests.support.models.strategies import structs, values

EVENTS = tuple(event for decider in EVERY_DECIDER for event in decider.events)
WRITER, READER = EventCodec(EVENTS), EventCodec(EVENTS)
SAMPLES = Path(__file__).parent / "samples"
CAUSE = Cause(actor="uid=0", correlation="req-1", causation="@7")


class Renamed(Event, frozen=True, kw_only=True):
    """Version 1 had `label`, version 2 `title` as one string, version 3 has it as a list of words."""

    NAME: ClassVar[str] = "sample.renamed"
    SCHEMA: ClassVar[int] = 3
    words: tuple[str, ...]
    note: str = ""


UPCASTERS = {
    ("sample.renamed", 1): lambda payload: {"title": payload["label"]},
    ("sample.renamed", 2): lambda payload: {"words": payload["title"].split()},
}


@pytest.mark.parametrize("event_type", EVENTS, ids=lambda event: event.NAME)
@settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_every_event_round_trips(event_type: type[Event], data: st.DataObject) -> None:
    event = data.draw(structs(event_type))
    cause = data.draw(values(Cause))
    time_ns = data.draw(st.integers(0, 2**63 - 1))
    topic, state = WRITER.encode(time_ns, cause, event)
    assert topic == f"{event_type.NAME}@{event_type.SCHEMA}"
    assert WRITER.decode(topic, state) == (time_ns, cause, event)
    assert READER.decode(topic, state) == (time_ns, cause, event)


@pytest.mark.parametrize("decider", EVERY_DECIDER, ids=lambda decider: decider.name)
@settings(max_examples=15, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_every_state_survives_a_snapshot(decider, data: st.DataObject) -> None:
    state_type = type(decider.initial("key"))
    state = data.draw(structs(state_type))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(state), type=state_type) == state


def test_stored_event_names_are_unique_and_name_their_aggregate() -> None:
    assert len({event.NAME for event in EVENTS}) == len(EVENTS)
    for decider in EVERY_DECIDER:
        for event in decider.events:
            assert event.NAME.partition(".")[0] == decider.name, event


def test_two_events_of_one_name_are_refused() -> None:
    twin = msgspec.defstruct(
        "Twin", [("a", int)], bases=(Event,), frozen=True, kw_only=True, namespace={"NAME": "sample.renamed"}
    )
    with pytest.raises(ValueError, match=r"sample\.renamed"):
        EventCodec([Renamed, twin])


@pytest.mark.parametrize("version", [1, 2, 3])
def test_a_stored_sample_of_every_version_is_upcast_to_the_newest(version: int) -> None:
    state = (SAMPLES / f"sample.renamed@{version}.msgpack").read_bytes()
    codec = EventCodec([Renamed], UPCASTERS)
    assert codec.decode(f"sample.renamed@{version}", state) == (
        1_700_000_000_000_000_000,
        CAUSE,
        Renamed(words=("old", "name")),
    )


def test_a_build_step_of_version_1_keeps_its_origin_and_has_no_time() -> None:
    *_, event = READER.decode("build.step_done@1", (SAMPLES / "build.step_done@1.msgpack").read_bytes())
    assert isinstance(event, BuildStepDone)
    assert (event.step.ignores_cache, event.step.is_imported, event.step.made_at) == (True, True, 0)


def test_a_build_step_of_version_2_has_no_run_and_no_time() -> None:
    *_, event = READER.decode("build.step_done@2", (SAMPLES / "build.step_done@2.msgpack").read_bytes())
    assert isinstance(event, BuildStepDone)
    assert (event.step.parts, event.step.run, event.step.made_at) == (("part",), "", 0)


def test_a_kept_image_of_version_1_has_targets_and_documents() -> None:
    *_, event = READER.decode("kept.added@1", (SAMPLES / "kept.added@1.msgpack").read_bytes())
    image = event.removed.image
    first_manifest, manifest, attestation, index = ("sha256:" + digit * 64 for digit in "12af")
    assert [target.digest for target in (*image.tags.values(), *image.digests.values())] == [
        index,
        first_manifest,
        index,
    ]
    assert image.documents.digests == (index, first_manifest, manifest, attestation)
    assert [entry.subject for entry in image.documents.indexes[0].entries] == [None, manifest]
    assert image.platforms()[index].variant == "v6"


def test_a_container_of_version_1_keeps_its_arguments() -> None:
    *_, created = READER.decode("container.created@1", (SAMPLES / "container.created@1.msgpack").read_bytes())
    *_, kept = READER.decode("kept.added@2", (SAMPLES / "kept.added@2.msgpack").read_bytes())
    assert (created.config.cmd, created.config_secrets) == (("redis-server", "--requirepass", "p"), None)
    assert kept.removed.container == created


def test_a_version_from_the_future_or_without_an_upcaster_is_refused() -> None:
    codec = EventCodec([Renamed], {})
    for topic in ("sample.renamed@4", "sample.renamed@1", "sample.unknown@1", "no topic at all", "sample.renamed@x"):
        with pytest.raises(UnknownEventError):
            codec.decode(topic, msgspec.msgpack.encode((1, "", "", "", {"label": "x"})))


@pytest.mark.parametrize("state", [b"", b"\xc1", b"\x95", msgspec.msgpack.encode((1, "", "", "", {"words": 3}))])
def test_undecodable_bytes_raise_a_log_error(state: bytes) -> None:
    with pytest.raises(LogError):
        EventCodec([Renamed]).decode("sample.renamed@3", state)


def test_the_reference_of_events_is_current() -> None:
    for page, text in ((events.PAGE, events.events_page()), (events.VALUES_PAGE, events.values_page())):
        assert (Path(__file__).parents[3] / page).read_text() == text, "run `python -m scripts.reference.events`"
