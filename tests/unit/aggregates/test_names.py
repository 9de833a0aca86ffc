"""Names: at most one owner, and Docker's message for a name in use."""

import pytest

from engine.aggregates.system.names import (
    DECIDER,
    NameKind,
    NameReleased,
    NameReserved,
    ReleaseName,
    ReserveName,
)
from engine.lib.errors import Reason
from tests.support.memory import Story

ONE, OTHER = "4f5e" * 16, "77aa" * 16
KEY = "container/web"


def reserve(owner: str, kind: NameKind = NameKind.CONTAINER, name: str = "web") -> ReserveName:
    return ReserveName(kind=kind, name=name, owner=owner)


def test_a_free_name_can_be_claimed() -> None:
    assert Story(DECIDER, KEY).when(reserve(ONE)).then(NameReserved(owner=ONE)).owner == ONE


def test_claiming_a_name_twice_is_idempotent() -> None:
    Story(DECIDER, KEY).when(reserve(ONE), reserve(ONE)).then()


@pytest.mark.parametrize(
    ("kind", "name", "message"),
    [
        (
            NameKind.CONTAINER,
            "web",
            f'Conflict. The container name "/web" is already in use by container "{ONE}". '
            "You have to remove (or rename) that container to be able to reuse that name.",
        ),
        (NameKind.NETWORK, "back", "network with name back already exists"),
        (NameKind.IMAGE, "docker.io/library/a:1", f"docker.io/library/a:1 is already the name of image {ONE[:12]}"),
    ],
)
def test_a_name_with_another_owner_is_refused(kind: NameKind, name: str, message: str) -> None:
    story = Story(DECIDER, f"{kind.value}/{name}")
    story.when(reserve(ONE, kind, name), reserve(OTHER, kind, name)).rejected(Reason.CONFLICT, message)


def test_the_owner_can_release_its_name() -> None:
    story = Story(DECIDER, KEY).when(reserve(ONE), ReleaseName(kind=NameKind.CONTAINER, name="web", owner=ONE))
    assert DECIDER.terminal(story.then(NameReleased(owner=ONE)))


def test_only_the_owner_can_release_a_name() -> None:
    Story(DECIDER, KEY).when(reserve(ONE), ReleaseName(kind=NameKind.CONTAINER, name="web", owner=OTHER)).then()


def test_a_name_is_of_one_kind() -> None:
    assert reserve(ONE, NameKind.NETWORK).key == "network/web"
    assert reserve(ONE).key == KEY
