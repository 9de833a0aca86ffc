"""Which services an update has changed, and which are essential."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.deployment import Rollback
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.labels import OnFailedUpdate
from engine.planning.rollback.changes import is_changed
from engine.planning.rollback.essential import Comparison, Services
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    container,
    deployment,
    kept,
    member,
    mount,
    put,
    service,
)

OLD = member("old", role="app")


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"config": ContainerConfig(hostname="a", image="a")}, {"config": ContainerConfig(image="a@b")}, False),
        ({"labels": service("web")}, {"labels": service("web", **{"config-hash": "2"})}, True),
        ({"mounts": (mount("a" * 64),)}, {"mounts": (mount("b" * 64),)}, False),
        ({"host": HostConfig(network_mode="container:a")}, {"host": HostConfig(network_mode="container:b")}, False),
        ({"host": HostConfig(extra_hosts=("a", "b"))}, {"host": HostConfig(extra_hosts=("b", "a"))}, False),
        ({"env": b'["A=1", "B=2"]'}, {"env": b'["B=2", "A=1"]'}, False),
        ({"env": b'["A=1"]'}, {"env": b'["A=2"]'}, True),
        ({}, {"image_id": "other"}, True),
        ({}, {"host": HostConfig(network_mode="host")}, True),
        ({"config": ContainerConfig()}, {"config": ContainerConfig(user="nobody")}, True),
        ({"mounts": (mount("/srv/a"),)}, {"mounts": (mount("/srv/b"),)}, True),
    ],
)
def test_generated_names_and_orders_are_no_change(first: Any, second: Any, expected: bool) -> None:
    assert is_changed(container(**first), container(**second), bytes) is expected


@pytest.mark.parametrize(
    ("labelled", "changed", "expected"),
    [("", "db proxy", "db proxy"), ("app", "", "app"), ("app", "db proxy", "app db"), ("db", "app", "db")],
)
def test_labelled_services_and_their_changed_dependencies_are_essential(
    labelled: str, changed: str, expected: str
) -> None:
    services = Services({"proxy": ["app"], "app": ["pool"], "pool": ["db", "app"]}, labelled.split())
    assert services.essential(changed.split()) == set(expected.split())


@pytest.mark.parametrize(
    ("original", "image_id", "was_changed", "expected"),
    [
        (member("other"), "id-shop", False, True),
        (OLD, "other", False, True),
        (OLD, "id-shop", False, False),
        (OLD, "id-shop", True, True),
    ],
)
def test_a_member_is_compared_with_the_target_and_the_attempts_since(
    views: Views, original: Any, image_id: str, was_changed: bool, expected: bool
) -> None:
    comparison = Comparison(put(views, container(), kept(container("old", image_id=image_id))), bytes)
    attempt = deployment(2, "failed", members=(replace(OLD, is_changed=was_changed),))
    assert comparison.compared(member(), attempt, deployment(1, members=(original,))).is_changed is expected


@pytest.mark.parametrize(
    ("wanted", "image_id", "by_hand", "automatic"),
    [
        (member(), "", False, False),
        (member(on_failure=OnFailedUpdate.ROLLBACK), "", True, True),
        (OLD, "other", True, True),
        (OLD, "id-shop", True, False),
    ],
)
def test_a_rollback_waits_for_what_it_brings_back_and_for_labelled_services(
    views: Views, wanted: Any, image_id: str, by_hand: bool, automatic: bool
) -> None:
    comparison = Comparison(put(views, container(), kept(container("old", image_id=image_id))), bytes)
    rollback = Rollback(to=1, wanted=(wanted,), former=(member(),))
    waits = [not comparison.unwatched(rollback, deployment(2), is_automatic=each) for each in (False, True)]
    assert waits == [by_hand, automatic]
