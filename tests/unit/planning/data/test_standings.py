"""Which services an update has changed, and which worked before it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import convert, to_builtins
from msgspec.structs import replace

from engine.aggregates.container.events import EarlierRuns
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.deployment import Activity, Rollback, Standing
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.planning.rollback.changes import is_changed
from engine.planning.rollback.standings import RETRIES_NS, Comparison
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    EXITED,
    NEW,
    STOPPED,
    container,
    deployment,
    history,
    kept,
    member,
    mount,
    put,
    service,
)

UP = {"steady_since": 1}
OLD = member("old", role="app")


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        ({"config": ContainerConfig(hostname="a", image="a")}, {"config": ContainerConfig(image="a@b")}, False),
        ({"labels": service("web")}, {"labels": service("web", **{"config-hash": "2"})}, False),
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
    ("fields", "expected"),
    [
        (UP, True),
        ({}, False),
        (NEW, False),
        ({**UP, **STOPPED}, True),
        ({**UP, **EXITED}, False),
        ({"steady_since": 40, "follows_failure": True}, True),
        ({"steady_since": 41, "follows_failure": True}, False),
        ({**UP, **STOPPED, "finished_at": 9, "follows_failure": True}, False),
        ({**UP, "status": Status.RESTARTING, "follows_failure": True}, True),
    ],
)
def test_a_service_works_if_it_is_steady_or_was_until_it_was_stopped(views: Views, fields: Any, expected: bool) -> None:
    assert Comparison(put(views, container(**fields)), bytes, 100, 60).works(member()) is expected


@pytest.mark.parametrize(("fields", "expected"), [(STOPPED, True), (EXITED, False)])
def test_a_service_that_version_0_3_has_removed_worked_if_it_was_stopped(
    views: Views, fields: Any, expected: bool
) -> None:
    record = kept(container(**fields, started_at=1))
    created = record.removed.container
    assert created is not None and created.earlier is not None
    logged = {name: value for name, value in to_builtins(created.earlier).items() if name != "steady_since"}
    removed = replace(record.removed, container=replace(created, earlier=convert(logged, EarlierRuns)))
    assert Comparison(put(views, replace(record, removed=removed)), bytes, 100, 60).works(member()) is expected


@pytest.mark.parametrize(
    ("original", "old", "previous", "now", "standing", "may_exit"),
    [
        (member("other"), UP, "good", 0, "changed", True),
        (OLD, {**UP, "image_id": "other"}, "good", 0, "changed", False),
        (OLD, {**UP, "image_id": "other", "clean_exits": 1}, "good", 0, "changed", True),
        (OLD, UP, "good", 0, "working", False),
        (OLD, {}, "good", 0, "ignored", False),
        (OLD, {}, "failed", RETRIES_NS, "working", False),
        (OLD, {}, "failed", 2 * RETRIES_NS, "ignored", False),
        (replace(OLD, activity=Activity.JOB), UP, "good", 0, "ignored", False),
    ],
)
def test_a_member_gets_its_standing_from_the_target_and_the_deployment_before(
    views: Views, original: Any, old: Any, previous: str, now: int, standing: str, may_exit: bool
) -> None:
    comparison = Comparison(put(views, container(), kept(container("old", **old))), bytes, now, 0)
    before = deployment(2, previous, members=(replace(OLD, standing=Standing.WORKING),))
    found = comparison.with_standing(member(), before, deployment(1, members=(original,)))
    assert (found.standing.value, found.may_exit) == (standing, may_exit)


@pytest.mark.parametrize(
    ("verdict", "standing", "fields", "manual", "automatic"),
    [
        ("failed", "working", UP, False, True),
        ("failed", "working", {}, True, True),
        ("failed", "working", {"mounts": (mount("data"),)}, False, False),
        ("failed", "ignored", {"mounts": (mount("data"),), **UP}, True, True),
        ("good", "working", {"mounts": (mount("data"),)}, True, True),
        ("good", "ignored", {"mounts": (mount("data"),), **UP}, False, False),
    ],
)
def test_a_rollback_does_not_wait_for_what_was_already_failing_or_for_bystanders(
    views: Views, verdict: str, standing: str, fields: Any, manual: bool, automatic: bool
) -> None:
    members = (member(standing=Standing(standing), marked=("data",)),)
    comparison, state = (
        Comparison(put(views, container(**fields)), bytes, 0, 0),
        history(deployment(2, verdict, members=members)),
    )
    rollback = Rollback(to=1, wanted=members, former=members)
    assert [bool(comparison.unwatched(state, rollback, is_automatic=each)) for each in (False, True)] == [
        manual,
        automatic,
    ]
