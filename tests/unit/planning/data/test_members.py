"""How containers become members of a deployment, and how they are judged."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Deployment, Standing, Verdict, Version
from engine.aggregates.values.container.health import Health, HealthStatus
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.labels import SNAPSHOT_LABEL, OnFailedUpdate
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.volume.folders import Folder
from engine.lib.clock import SECOND_NS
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
WAITING = container("web", service("web", depends_on="app:service_completed_successfully:false"))
UNHEALTHY = Health(status=HealthStatus.UNHEALTHY)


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
        ([container("app", service("app")), WAITING], False, JOB),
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
    ("before", "fields", "known", "after"),
    [
        (IDLE, {}, None, SERVICE),
        (IDLE, STOPPED, None, SERVICE),
        (IDLE, {**STOPPED, "exits": 0}, None, IDLE),
        (IDLE, {**EXITED, "exits": 0}, None, JOB),
        (JOB, {}, None, SERVICE),
        (JOB, {}, JOB, JOB),
        (JOB, STOPPED, None, JOB),
        (SERVICE, EXITED, None, JOB),
        (SERVICE, EXITED, SERVICE, SERVICE),
    ],
)
def test_a_member_follows_its_container(
    before: Activity, fields: dict[str, Any], known: Activity | None, after: Activity
) -> None:
    state = container(networks=attached("net"), **fields)
    recorded = [member(container_id="id-app", activity=before, is_pruned=True), member("gone")]
    recorded[0] = replace(recorded[0], name="former")
    seen = {"name": "app", "networks": state.networks} if state.alive else {}
    expected = (replace(recorded[0], activity=after, is_pruned=False, **seen), member("gone"))
    assert members.revised(recorded, [state], {"app": known} if known else {}) == expected


@pytest.mark.parametrize(("finished_at", "verdict"), [(61, "good"), (60, "untried")])
def test_containers_that_ran_long_enough_are_adopted_as_good(views: Views, finished_at: int, verdict: str) -> None:
    state = container(created_at=3, finished_at=finished_at, mounts=(mount("data"),), **STOPPED)
    expected = member(created_at=3, images=("id-shop",), volumes={"data": 3}, may_exit=True)
    assert members.adopted([state], put(views, volume()), 60) == deployment(1, verdict, members=(expected,), began_at=3)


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


@pytest.mark.parametrize(
    ("activity", "fields", "now_s", "verdict", "problem", "due_s"),
    [
        (SERVICE, {}, 69, "untried", "", 70),
        (SERVICE, {"health": Health(status=HealthStatus.HEALTHY)}, 39, "untried", "", 40),
        (SERVICE, {"exits": 4, "restart_count": 3}, 11, "failed", "app has crashed 3 times", 70),
        (SERVICE, {"exits": 3, "restart_count": 3}, 11, "untried", "", 70),
        (SERVICE, {"exits": 9, "restart_count": 2}, 11, "untried", "", 70),
        (
            SERVICE,
            {"health": UNHEALTHY, "health_since": 10 * SECOND_NS},
            11,
            "failed",
            "app has become unhealthy",
            None,
        ),
        (SERVICE, {"health": UNHEALTHY}, 11, "untried", "", 310),
        (SERVICE, {"health": UNHEALTHY}, 310, "failed", "app is not up after 300 seconds (dependency-timeout)", None),
        (JOB, {"started_at": 20 * SECOND_NS}, 319, "untried", "", 320),
        (JOB, {}, 310, "failed", "app has not completed after 300 seconds (dependency-timeout)", None),
        (
            SERVICE,
            {**NEW, "run": 1, "failed_run": 1, "start_requested_at": 10 * SECOND_NS, "error": "no"},
            11,
            "failed",
            "app could not be started: no",
            None,
        ),
        (SERVICE, {**NEW, "run": 1, "failed_run": 1}, 11, "untried", "", 310),
        (SERVICE, {**NEW, "start_requested_at": 10 * SECOND_NS}, 11, "untried", "", 310),
        (SERVICE, NEW, 310, "failed", "app was not started after 300 seconds (dependency-timeout)", None),
        (SERVICE, {**EXITED, "exits": 2, "exit_code": 3}, 11, "failed", "app has exited with code 3", None),
        (SERVICE, {**EXITED, "exit_code": 3}, 11, "untried", "", 310),
        (SERVICE, {**STOPPED, "exits": 2}, 11, "untried", "app was stopped", None),
        (SERVICE, {**EXITED, "exits": 2}, 11, "untried", "app has exited", None),
        (SERVICE, None, 11, "untried", "app was removed", None),
    ],
)
def test_an_assessment_has_a_problem_or_a_time(
    views: Views, activity: Activity, fields: Any, now_s: int, verdict: str, problem: str, due_s: int | None
) -> None:
    put(views, *([] if fields is None else [container(**fields)]))
    found = verdicts.assess(
        [member(activity=activity, exits=1)], views, verdicts.Periods(30, 60, 300), 10 * SECOND_NS, now_s * SECOND_NS
    )
    assert found == (Verdict(verdict), problem, due_s and due_s * SECOND_NS, "app")


LOOPING = {"exits": 9, "restart_count": 9, "status": Status.RESTARTING, "started_at": 200 * SECOND_NS}
PERIODIC = {**LOOPING, "clean_exits": 9, "steady_since": 1, "finished_at": 2}
WORKING = {"standing": Standing.WORKING}


@pytest.mark.parametrize(
    ("recorded", "fields", "now_s", "verdict"),
    [
        ({"standing": Standing.IGNORED}, LOOPING, 0, "good"),
        (WORKING, {}, 59, "untried"),
        (WORKING, {}, 60, "good"),
        (WORKING, LOOPING, 299, "untried"),
        (WORKING, LOOPING, 300, "failed"),
        (WORKING, {"health": UNHEALTHY}, 299, "untried"),
        (WORKING, {"health": UNHEALTHY}, 300, "failed"),
        (WORKING, EXITED, 300, "failed"),
        (WORKING, STOPPED, 300, "untried"),
        (WORKING, {**EXITED, "manually_stopped": True}, 300, "untried"),
        (WORKING, {"health_since": 290 * SECOND_NS}, 310, "untried"),
        (WORKING, {"health_since": 305 * SECOND_NS}, 310, "failed"),
        ({}, PERIODIC, 59, "failed"),
        ({"may_exit": True}, PERIODIC, 59, "untried"),
        ({"may_exit": True}, PERIODIC, 61, "good"),
        ({"may_exit": True}, {**PERIODIC, "clean_exits": 6, "failed_exits": 3, "steady_since": 0}, 61, "failed"),
        ({"may_exit": True}, {**PERIODIC, "clean_exits": 6}, 59, "untried"),
    ],
)
def test_the_standing_says_how_a_member_is_judged(
    views: Views, recorded: dict[str, Any], fields: dict[str, Any], now_s: int, verdict: str
) -> None:
    put(views, container(**fields))
    found = verdicts.assess([member(**recorded)], views, verdicts.Periods(60, 60, 300), 0, now_s * SECOND_NS)
    assert found.verdict is Verdict(verdict)


@pytest.mark.parametrize(
    ("fields", "was_healthy", "verdict"),
    [
        ({}, True, "untried"),
        ({}, False, "good"),
        ({"first_healthy_at": SECOND_NS}, True, "good"),
        ({"first_healthy_at": 2 * SECOND_NS}, False, "untried"),
        ({"first_healthy_at": 1, "steady_since": 2}, False, "untried"),
    ],
)
def test_a_service_that_may_exit_is_observed_from_its_first_passed_probe(
    views: Views, fields: dict[str, Any], was_healthy: bool, verdict: str
) -> None:
    put(views, container(**PERIODIC | fields, health=Health(status=HealthStatus.STARTING)))
    helper = member(may_exit=True, was_healthy=was_healthy)
    assert verdicts.assess([helper], views, verdicts.Periods(60, 60, 300), 0, 61 * SECOND_NS).verdict is Verdict(
        verdict
    )


@pytest.mark.parametrize(
    ("recorded", "fields", "is_blamed"),
    [
        ({}, {}, True),
        ({}, {"failed_run": 1, "failure_code": 127}, True),
        ({}, {"failed_run": 1, "failure_code": 128}, False),
        ({"verdict": Verdict.GOOD}, {}, False),
        (WORKING, {}, False),
        ({"verdict": Verdict.FAILED, "failure": "app has exited with code 1"}, {}, False),
    ],
)
def test_a_changed_version_is_blamed_for_an_early_failure_unless_the_host_may_be(
    views: Views, recorded: dict[str, Any], fields: dict[str, Any], is_blamed: bool
) -> None:
    put(views, container(labels=service("web"), **EXITED | {"exit_code": 1, "exits": 1} | fields))
    update = deployment(2, members=(member(**recorded),), began_at=0)
    (found,) = verdicts.with_verdicts(update, views, verdicts.Periods(1, 1, 1), 9 * SECOND_NS)
    version = Version(service="web", config_hash="1", image="shop", image_id="id-shop")
    assert (bool(found.failure), found.blamed) == (True, version if is_blamed else None)


def test_the_member_with_a_problem_decides_the_assessment(views: Views) -> None:
    found = verdicts.assess([member(), member("gone")], put(views, container()), verdicts.Periods(1, 1, 1), 0, 0)
    assert found == (Verdict.UNTRIED, "gone was removed", SECOND_NS, "gone")


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ("failed good", {"app": SERVICE, "done": SERVICE, "gone": SERVICE, "job": JOB}),
        ("good untried", {"app": SERVICE}),
        ("good failed untried", {}),
    ],
)
def test_activities_are_known_from_a_good_deployment(views: Views, names: str, expected: dict[str, Activity]) -> None:
    recorded = (member(), member("done"), member("gone"), member("job", activity=JOB))
    state = history(*(deployment(number, verdict, members=recorded) for number, verdict in enumerate(names.split(), 1)))
    assert (
        verdicts.known_activities(state, put(views, kept(container()), container("done", **EXITED), container("job")))
        == expected
    )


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
