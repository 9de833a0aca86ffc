"""Volumes: created, used, removed, and created again with the same name."""

import pytest
from msgspec.structs import replace

from engine.aggregates.decider import Command
from engine.aggregates.volume import (
    DECIDER,
    RestoreVolume,
    VolumeCreated,
    VolumeReferenced,
    VolumeReleased,
    VolumeRemoved,
    VolumeRemoveFailed,
    VolumeRemoveRequested,
    VolumeStatus,
)
from engine.lib.errors import Reason
from tests.support.aggregates.volumes import (
    CREATE,
    LEAVE,
    NAMED,
    OF_NFS,
    ONE,
    OTHER,
    REMOVE,
    REMOVE_FAILED,
    REMOVED,
    USE,
    USE_TOO,
)
from tests.support.memory import Story, outcome

LIVES: dict[VolumeStatus, tuple[Command, ...]] = {
    VolumeStatus.ABSENT: (),
    VolumeStatus.READY: (CREATE,),
    VolumeStatus.REMOVING: (CREATE, REMOVE),
    VolumeStatus.RESTORING: (CREATE, RestoreVolume(**NAMED, kept_id=ONE)),
}
MISSING, CONFLICT = "no: not found", "no: conflict"
TABLE = {
    VolumeStatus.ABSENT: ("created", MISSING, "nothing", MISSING, "nothing", "nothing"),
    VolumeStatus.READY: ("nothing", "referenced", "nothing", "remove_requested", "nothing", "nothing"),
    VolumeStatus.REMOVING: (CONFLICT, MISSING, "nothing", MISSING, "removed", "remove_failed"),
    VolumeStatus.RESTORING: (CONFLICT, MISSING, "nothing", MISSING, "nothing", "nothing"),
}


def after(*commands: Command):
    state = DECIDER.initial("data")
    for command in commands:
        for event in DECIDER.decide(state, command):
            state = DECIDER.evolve(state, event)
    return state


@pytest.mark.parametrize("status", VolumeStatus, ids=lambda status: status.value)
def test_every_command_in_every_status(status: VolumeStatus) -> None:
    state = after(*LIVES[status])
    assert state.status is status
    commands = (CREATE, USE, LEAVE, REMOVE, REMOVED, REMOVE_FAILED)
    assert tuple(outcome(DECIDER, state, command) for command in commands) == TABLE[status]


def test_a_volume_is_created_with_the_requested_settings() -> None:
    state = (
        Story(DECIDER, "data")
        .when(CREATE)
        .then(VolumeCreated(at=1, driver="local", options={"type": "nfs"}, labels={"a": "b"}))
    )
    assert (state.driver, state.options, state.labels, state.created_at) == ("local", {"type": "nfs"}, {"a": "b"}, 1)


def test_creating_an_existing_volume_changes_nothing() -> None:
    Story(DECIDER, "data").when(CREATE, CREATE).then()


def test_another_driver_for_the_same_name_is_refused() -> None:
    Story(DECIDER, "data").when(CREATE, OF_NFS).rejected(
        Reason.CONFLICT,
        "create data: driver 'local' already has volume 'data': volume name must be unique",
    )


@pytest.mark.parametrize(("first", "second"), [("nas", "nas:latest"), ("nas:latest", "nas")])
def test_a_plugin_is_the_same_driver_with_and_without_its_default_tag(first: str, second: str) -> None:
    Story(DECIDER, "data").when(replace(CREATE, driver=first), replace(CREATE, driver=second)).then()


def test_a_volume_in_use_is_not_removed() -> None:
    Story(DECIDER, "data").when(CREATE, USE, USE_TOO, REMOVE).rejected(
        Reason.CONFLICT, f"remove data: volume is in use - [{ONE}, {OTHER}]"
    )


def test_referencing_a_volume_twice_counts_once() -> None:
    Story(DECIDER, "data").when(CREATE, USE).then(VolumeReferenced(container_id=ONE))
    Story(DECIDER, "data").when(CREATE, USE, USE).then()


def test_a_volume_can_be_removed_after_its_last_user_is_gone() -> None:
    Story(DECIDER, "data").when(CREATE, USE, LEAVE).then(VolumeReleased(container_id=ONE))
    Story(DECIDER, "data").when(CREATE, USE, LEAVE, REMOVE).then(VolumeRemoveRequested(at=2))


def test_a_missing_volume_is_reported_with_dockers_message() -> None:
    Story(DECIDER, "data").when(REMOVE).rejected(Reason.NOT_FOUND, "get data: no such volume")


def test_a_removal_that_failed_leaves_a_volume_that_can_be_used() -> None:
    state = Story(DECIDER, "data").when(CREATE, REMOVE, REMOVE_FAILED).then(VolumeRemoveFailed(error="busy"))
    assert (state.status, state.remove_error) == (VolumeStatus.READY, "busy")
    assert after(CREATE, REMOVE, REMOVE_FAILED, REMOVE).remove_error == ""


def test_a_removed_volume_leaves_nothing_behind_and_its_name_is_free() -> None:
    story = Story(DECIDER, "data").when(CREATE, REMOVE, REMOVED)
    assert story.then(VolumeRemoved()) == DECIDER.initial("data")
    assert after(CREATE, REMOVE, REMOVED, OF_NFS).driver == "nfs"
