"""Transfers: one attempt, one outcome."""

import pytest

from engine.aggregates.image.transfer import (
    DECIDER,
    ContentLeased,
    LeaseContent,
    LeaseReleased,
    TransferBegun,
    TransferDone,
    TransferFailed,
    TransferInterrupted,
    TransferStatus,
)
from tests.support.aggregates.transfers import BEGIN, CUT, DONE, FAILED, IMAGE, RELEASE
from tests.support.memory import Story, outcome

BLOB, LAYER = "sha256:" + "b1" * 32, "sha256:" + "1a" * 32
LEASE = LeaseContent(transfer_id="t1", blobs=(BLOB, BLOB), layers=(LAYER,))
LEASED = ContentLeased(blobs=(BLOB,), layers=(LAYER,))


def test_a_transfer_is_recorded_before_its_first_byte() -> None:
    state = Story(DECIDER, "t1").when(BEGIN).then(TransferBegun(at=1, kind="pull", reference="alpine"))
    assert (state.status, state.reference, state.begun_at) == (TransferStatus.OPEN, "alpine", 1)


def test_a_transfer_ends_with_its_images() -> None:
    assert DECIDER.terminal(Story(DECIDER, "t1").when(BEGIN, DONE).then(TransferDone(images=(IMAGE,))))


def test_a_transfer_that_failed_says_why() -> None:
    state = Story(DECIDER, "t1").when(BEGIN, FAILED).then(TransferFailed(error="no route to host"))
    assert (state.status, state.error) == (TransferStatus.FAILED, "no route to host")


def test_leased_content_is_recorded_once_and_held_until_the_transfer_is_done() -> None:
    story = Story(DECIDER, "t1").when(BEGIN, LEASE)
    state = story.then(LEASED)
    assert (state.blobs, state.layers) == ({BLOB}, {LAYER})
    story.when(LEASE).then()
    state = story.when(DONE).then(TransferDone(images=(IMAGE,)))
    assert (state.blobs, state.layers) == (frozenset(), frozenset())


def test_a_lease_outlives_its_transfer_until_it_is_released() -> None:
    story = Story(DECIDER, "t1").when(BEGIN, LEASE, CUT)
    state = story.then(TransferInterrupted(error="cut", kept_until=5))
    assert not DECIDER.terminal(state)
    assert (state.blobs, state.layers, state.kept_until) == ({BLOB}, {LAYER}, 5)
    state = story.when(RELEASE).then(LeaseReleased(reason="the transfer was not retried"))
    assert DECIDER.terminal(state)
    assert (state.status, state.blobs, state.error) == (TransferStatus.FAILED, frozenset(), "cut")


def test_a_failed_transfer_that_keeps_no_content_holds_no_lease() -> None:
    Story(DECIDER, "t1").when(BEGIN, CUT).then(TransferFailed(error="cut"))
    state = Story(DECIDER, "t1").when(BEGIN, LEASE, FAILED).then(TransferFailed(error="no route to host"))
    assert (state.blobs, state.layers) == (frozenset(), frozenset())
    Story(DECIDER, "t1").when(BEGIN, LEASE, FAILED, RELEASE).then()


@pytest.mark.parametrize("first", [(), (BEGIN, DONE), (BEGIN, FAILED)])
@pytest.mark.parametrize("report", [DONE, FAILED])
def test_an_outcome_for_a_transfer_that_is_not_running_changes_nothing(first: tuple, report: object) -> None:
    story = Story(DECIDER, "t1").when(*first, report)
    story.then()


def test_an_id_is_used_once() -> None:
    with pytest.raises(AssertionError, match="random"):
        outcome(
            DECIDER, Story(DECIDER, "t1").when(BEGIN).then(TransferBegun(at=1, kind="pull", reference="alpine")), BEGIN
        )
