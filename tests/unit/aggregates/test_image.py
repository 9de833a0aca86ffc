"""Images: added, named, required, removed, and added again."""

import pytest
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.image.content import used
from engine.aggregates.image.image import (
    BUILDS_KEPT,
    DECIDER,
    ImageRemoved,
    ImageStatus,
    RecordCompressedLayer,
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
        "untagged",
        "source_recorded",
        "nothing",
        "remove_requested",
        "nothing",
    ),
    ImageStatus.REMOVING: (BUSY, BUSY, BUSY, BUSY, UNKNOWN, BUSY, "removed"),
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
    assert state.blobs == {ID, BLOB.digest}


def test_a_source_is_recorded_once() -> None:
    assert Story(DECIDER, ID).when(ADD, RECORD, RECORD).then().sources == {DIGEST}


def test_an_image_keeps_the_blobs_of_its_manifests_until_it_is_removed() -> None:
    assert MANIFEST.digest in after(ADD, replace(REMOVE, blobs=(MANIFEST.digest,))).blobs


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
    assert after(ADD, NAME, replace(NAME, at=9)).tagged_at == 9


def test_an_image_keeps_its_first_build_and_its_newest_ones() -> None:
    state = after(*(replace(ADD, build=str(number // 2)) for number in range(200)))
    assert [int(build) for build, _ in state.builds] == [0, *range(101 - BUILDS_KEPT, 100)]


@pytest.mark.parametrize(
    "command",
    [
        REMOVE,
        RecordCompressedLayer(image_id=ID, layer=CHAIN, blob=BLOB),
    ],
)
def test_an_image_that_is_being_removed_gets_no_new_content(command: Command) -> None:
    Story(DECIDER, ID).when(ADD, REMOVE, command).rejected(Reason.CONFLICT, f"image {ID} is being removed")


def test_the_layers_of_a_container_stay_in_use_without_its_image() -> None:
    assert used([], [ContainerState(container_id="c", layers=(CHAIN,))], []) == (frozenset(), {CHAIN})
