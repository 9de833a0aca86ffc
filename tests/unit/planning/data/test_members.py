"""How containers become members of a deployment."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, Verdict
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.labels import SNAPSHOT_LABEL, OnFailedUpdate
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.volume.folders import Folder
from engine.planning.rollback import members, verdicts
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    EXITED,
    NEW,
    STOPPED,
    attached,
    container,
    deployment,
    history,
    kept,
    member,
    mount,
    network,
    put,
    service,
    volume,
)

SERVICE, JOB, IDLE = Activity.SERVICE, Activity.JOB, Activity.STOPPED
LABEL = {"ishmael.on-failed-update": "rollback"}
WAITING = container("web", service("web", depends_on="app:service_completed_successfully:false"))


def test_a_member_records_what_its_container_uses(views: Views) -> None:
    labels = service("web") | {SNAPSHOT_LABEL: "all", "ishmael.on-failed-update": "rollback"}
    mounts = (mount("data"), mount("gone"), MountPoint(type="image", destination="/a", image_id="mounted"))
    networks = (
        NetworkAttachment(name="net"),
        NetworkAttachment(name="net", network_id="older"),
        NetworkAttachment(name="gone"),
    )
    state = container("app", labels, created_at=3, exits=2, mounts=mounts, networks=networks)
    assert members.member_of(state, put(views, volume(), network()), JOB) == member(
        role="shop/web/1",
        created_at=3,
        activity=JOB,
        exits=2,
        images=("id-shop", "mounted"),
        networks=(*attached("net"), *networks[1:]),
        volumes={"data": 5},
        marked=("data",),
        on_failure=OnFailedUpdate.ROLLBACK,
    )


@pytest.mark.parametrize(
    ("states", "is_older", "expected"),
    [
        ([container()], True, SERVICE),
        ([container(was_interrupted=True)], True, SERVICE),
        ([container(**STOPPED)], True, IDLE),
        ([container(**STOPPED)], False, SERVICE),
        ([container(**NEW)], True, IDLE),
        ([replace(WAITING, container_id="id-app", **NEW)], True, SERVICE),
        ([container(**EXITED)], True, JOB),
        ([container("app", service("app")), WAITING], False, SERVICE),
        ([container("app", service("app") | LABEL, **EXITED)], True, SERVICE),
        ([container("app", service("app") | LABEL, **EXITED), WAITING], True, JOB),
        (
            [container("app", service("app")), container("web", service("web", depends_on="app:service_started"))],
            False,
            SERVICE,
        ),
    ],
)
def test_a_new_deployment_knows_what_should_run(
    views: Views, states: list[ContainerState], is_older: bool, expected: Activity
) -> None:
    assert members.members_of(states, [member()] * is_older, views)[0].activity is expected


@pytest.mark.parametrize(
    ("before", "fields", "after"),
    [
        (IDLE, {}, SERVICE),
        (IDLE, STOPPED, SERVICE),
        (IDLE, {**STOPPED, "exits": 0}, IDLE),
        (IDLE, {**EXITED, "exits": 0}, JOB),
        (JOB, {}, SERVICE),
        (JOB, STOPPED, JOB),
        (SERVICE, EXITED, JOB),
    ],
)
def test_a_member_follows_its_container(before: Activity, fields: dict[str, Any], after: Activity) -> None:
    state = container(networks=attached("net"), **fields)
    recorded = [member(container_id="id-app", activity=before, is_pruned=True), member("gone")]
    recorded[0] = replace(recorded[0], name="former")
    seen = {"name": "app", "networks": state.networks} if state.alive else {}
    expected = (replace(recorded[0], activity=after, is_pruned=False, **seen), member("gone"))
    assert members.revised(recorded, [state]) == expected


@pytest.mark.parametrize(("finished_at", "verdict"), [(61, "good"), (60, "untried")])
def test_containers_that_ran_long_enough_are_adopted_as_good(views: Views, finished_at: int, verdict: str) -> None:
    state = container(created_at=3, finished_at=finished_at, mounts=(mount("data"),), **STOPPED)
    expected = member(created_at=3, images=("id-shop",), volumes={"data": 5})
    assert members.adopted([state], put(views, volume()), 60) == deployment(1, verdict, members=(expected,), began_at=3)


@pytest.mark.parametrize(
    ("is_removed", "created_at", "is_saved"), [(False, 101, True), (True, 99, True), (True, 101, False)]
)
def test_an_adopted_container_has_its_volume_unless_that_was_created_after_the_removal(
    views: Views, is_removed: bool, created_at: int, is_saved: bool
) -> None:
    state = container(created_at=3, mounts=(mount("data"),), **STOPPED)
    data = volume(created_at=created_at)
    put(views, data, kept(state, at=100) if is_removed else state)
    assert members.data_of(members.adopted([state], views, 60), ["data"], views) == [data] * is_saved


@pytest.mark.parametrize(
    ("used", "fields", "is_saved"),
    [
        ({"data": 5}, {}, True),
        ({"data": 4}, {}, False),
        ({}, {"created_at": 2}, True),
        ({}, {"created_at": 3}, False),
        ({"data": 5}, {"driver": "rclone"}, False),
    ],
)
def test_the_data_of_a_deployment_excludes_newer_volumes(
    views: Views, used: dict[str, int], fields: dict[str, Any], is_saved: bool
) -> None:
    ending = deployment(2, members=(member(volumes=used, marked=("/srv/a", "gone")),))
    assert members.data_of(ending, ["data", "/srv"], put(views, volume(**fields))) == [
        Folder("/srv"),
        *[volume(**fields)] * is_saved,
    ]


BROKEN = deployment(2, "failed", "db", "app", "job", failed_role="app")


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([BROKEN, deployment(3, "untried", "db")], True),
        ([BROKEN, deployment(3, "untried", "db", "job"), deployment(4, "untried", "db")], True),
        ([BROKEN, deployment(3, "untried", "db"), deployment(4, "untried", "db")], False),
        ([BROKEN, deployment(3, "untried", "db", "app")], False),
        ([BROKEN, deployment(3, "untried", "db", "new")], True),
        ([replace(BROKEN, failed_role="job"), deployment(3, "untried", "db")], False),
        ([replace(BROKEN, verdict=Verdict.GOOD), deployment(3, "untried", "db")], False),
        ([], False),
    ],
)
def test_a_remainder_lacks_the_service_that_has_failed(later: list[Deployment], expected: bool) -> None:
    assert verdicts.is_remainder(history(deployment(1, "good", "db", "app"), *later)) is expected
