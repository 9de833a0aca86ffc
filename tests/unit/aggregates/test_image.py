"""Images: added, named, required, removed, and added again."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image.content import used
from engine.aggregates.image.image import (
    BUILDS_KEPT,
    DECIDER,
    ImageRemoved,
    ImageRemoveRequested,
    ImageStatus,
    ImageTagged,
    ImageUntagged,
    RecordCompressedLayer,
    RecordIndex,
    TagImage,
    UntagImage,
)
from engine.lib.errors import Reason
from tests.support.aggregates.images import (
    ADD,
    BLOB,
    CHAIN,
    DIGEST,
    ID,
    MANIFEST,
    NAME,
    RECORD,
    REMOVE,
    REMOVED,
    REQUIRE,
    TAG,
    UNNAME,
)
from tests.support.memory import Story, outcome

LIVES: dict[ImageStatus, tuple[Command, ...]] = {
    ImageStatus.ABSENT: (),
    ImageStatus.READY: (ADD,),
    ImageStatus.REMOVING: (ADD, REMOVE),
}
UNKNOWN, BUSY = "no: not found", "no: conflict"
TABLE = {
    ImageStatus.ABSENT: ("added", UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN, "nothing"),
    ImageStatus.READY: (
        "nothing",
        "tagged",
        "nothing",
        "repository_digest_recorded",
        "nothing",
        "remove_requested",
        "nothing",
    ),
    ImageStatus.REMOVING: (BUSY, BUSY, "nothing", BUSY, UNKNOWN, BUSY, "removed"),
}


def after(*commands: Command):
    state = DECIDER.initial(ID)
    for command in commands:
        for event in DECIDER.decide(state, command):
            state = DECIDER.evolve(state, event)
    return state


@pytest.mark.parametrize("status", ImageStatus, ids=lambda status: status.value)
def test_every_command_in_every_status(status: ImageStatus) -> None:
    state = after(*LIVES[status])
    assert state.status is status
    commands = (ADD, NAME, UNNAME, RECORD, REQUIRE, REMOVE, REMOVED)
    assert tuple(outcome(DECIDER, state, command) for command in commands) == TABLE[status]


def test_an_image_knows_its_size_its_layers_and_its_blobs() -> None:
    state = after(ADD)
    assert (state.size, state.chain) == (4096, (CHAIN,))
    assert state.blobs == {ID, BLOB.digest, MANIFEST.digest}


def test_an_image_has_every_name_once() -> None:
    assert after(ADD, NAME, NAME, RECORD, RECORD).references == {TAG}
    Story(DECIDER, ID).when(ADD, NAME, NAME).then(ImageTagged(at=2, reference=TAG))
    Story(DECIDER, ID).when(ADD, RECORD, RECORD).then()


def test_a_name_can_be_removed_from_an_image() -> None:
    assert Story(DECIDER, ID).when(ADD, NAME, UNNAME).then(ImageUntagged(reference=TAG)).references == frozenset()


def test_a_repository_digest_can_be_removed_like_a_tag() -> None:
    state = after(ADD, RECORD, UntagImage(image_id=ID, reference=DIGEST))
    assert state.repository_digests == frozenset()


def test_a_removal_takes_every_name_away_first() -> None:
    story = Story(DECIDER, ID).when(ADD, NAME, RECORD, REMOVE)
    state = story.then(ImageUntagged(reference=TAG), ImageUntagged(reference=DIGEST), ImageRemoveRequested(at=3))
    assert (state.references, state.repository_digests) == (frozenset(), frozenset())


def test_a_removed_image_leaves_no_state_and_can_be_added_again() -> None:
    assert Story(DECIDER, ID).when(ADD, REMOVE, REMOVED).then(ImageRemoved(layers=(CHAIN,))) == DECIDER.initial(ID)
    assert after(ADD, REMOVE, REMOVED, ADD).status is ImageStatus.READY


@pytest.mark.parametrize(
    ("commands", "reason", "message"),
    [
        ((NAME,), Reason.NOT_FOUND, f"No such image: {ID}"),
        ((ADD, REMOVE, REQUIRE), Reason.NOT_FOUND, f"No such image: {ID}"),
        ((ADD, REMOVE, NAME), Reason.CONFLICT, f"image {ID} is being removed"),
        ((ADD, REMOVE, RECORD), Reason.CONFLICT, f"image {ID} is being removed"),
        ((ADD, REMOVE, ADD), Reason.CONFLICT, f"image {ID} is being removed"),
    ],
)
def test_a_refusal_has_dockers_message(commands: tuple[Command, ...], reason: Reason, message: str) -> None:
    Story(DECIDER, ID).when(*commands).rejected(reason, message)


def test_the_time_of_the_newest_tag_is_kept() -> None:
    other = TagImage(image_id=ID, at=9, reference="docker.io/library/alpine:latest")
    assert Story(DECIDER, ID).when(ADD, NAME, other).then(ImageTagged(at=9, reference=other.reference)).tagged_at == 9


def test_an_image_keeps_its_first_build_and_its_newest_ones() -> None:
    state = after(*(replace(ADD, build=str(number // 2)) for number in range(200)))
    assert [int(build) for build, _ in state.builds] == [0, *range(101 - BUILDS_KEPT, 100)]


@pytest.mark.parametrize(
    "command",
    [
        REMOVE,
        RecordIndex(image_id=ID, index=MANIFEST, manifest=MANIFEST),
        RecordCompressedLayer(image_id=ID, layer=CHAIN, blob=BLOB),
    ],
)
def test_an_image_that_is_being_removed_gets_no_new_content(command: Command) -> None:
    Story(DECIDER, ID).when(ADD, REMOVE, command).rejected(Reason.CONFLICT, f"image {ID} is being removed")


def test_the_layers_of_a_container_stay_in_use_without_its_image() -> None:
    assert used([], [ContainerState(container_id="c", layers=(CHAIN,))], []) == (frozenset(), {CHAIN})


def test_an_image_knows_the_index_that_it_is_in() -> None:
    index = replace(MANIFEST, digest="sha256:" + "1d" * 32)
    state = after(ADD, RecordIndex(image_id=ID, index=index, manifest=MANIFEST))
    assert (state.indexes[index.digest].index, state.indexes[index.digest].manifest) == (index, MANIFEST)
