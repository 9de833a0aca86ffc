"""Where a rollback goes, by hand or automatically, and what is kept for it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState, StopIntent
from engine.aggregates.deployment import Activity, Deployment, Hook, Rollback
from engine.aggregates.snapshot import SnapshotState, SnapshotStatus
from engine.aggregates.values.container.track_record import TrackRecord
from engine.aggregates.values.labels import OnFailedUpdate
from engine.config.daemon import DaemonConfig
from engine.config.undo import UndoConfig
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason
from engine.planning import disk
from engine.planning.claims import Deleter
from engine.planning.rollback import automatic, choice, targets
from engine.planning.rollback.observations import Now
from engine.projections.views import Views
from tests.support.parts.views import claims_of
from tests.unit.planning.data.objects import (
    EXITED,
    STOPPED,
    attached,
    check,
    container,
    deployment,
    history,
    ids,
    image,
    kept,
    member,
    mount,
    network,
    put,
    volume,
)

GOOD, FAILED = deployment(1, "good", "old"), deployment(2, "failed", is_update=True)
LEFT_OUT = [GOOD, deployment(2), deployment(3, lineage=(1,), left_out=(1,))]
WITH_DATA = (member(on_failure=OnFailedUpdate.ROLLBACK_WITH_DATA),)
WITHOUT_DATA = (member(on_failure=OnFailedUpdate.ROLLBACK),)


def numbers(deployments: Any) -> list[int]:
    return [each.number for each in deployments]


@pytest.mark.parametrize(
    ("deployments", "predecessors", "protected", "next_lineage"),
    [
        ([GOOD], [], [1], (1, 2)),
        ([GOOD, FAILED, deployment(3)], [2, 1], [3, 1], (1, 2, 3, 4)),
        ([GOOD, deployment(3)], [1], [3, 1], (1, 3, 4)),
        (LEFT_OUT, [], [3, 1], (1, 4)),
        ([*LEFT_OUT, deployment(4, lineage=(1, 4))], [3], [4, 3, 1], (1, 4, 5)),
    ],
)
def test_the_lineage_orders_deployments(
    deployments: list[Deployment], predecessors: list[int], protected: list[int], next_lineage: tuple[int, ...]
) -> None:
    state = history(*deployments)
    assert (numbers(targets.predecessors(state)), numbers(targets.protected(state))) == (predecessors, protected)
    assert targets.next_lineage(state) == next_lineage


@pytest.mark.parametrize(
    ("deployments", "present", "role", "with_data", "expected"),
    [
        ([GOOD, FAILED], "app", "", True, [1]),
        ([GOOD, FAILED], "", "", False, [1, 2]),
        ([GOOD, deployment(2)], "new", "", False, [2]),
        (LEFT_OUT, "app", "", True, [1]),
        (LEFT_OUT, "new", "", True, [3]),
        (LEFT_OUT, "app", "", False, (Reason.NOT_FOUND, "app is at its oldest deployment; `docker rollback --list")),
        ([GOOD], "", "", False, (Reason.NOT_FOUND, "`docker undo app` restores it")),
        ([deployment(1, members=(member("old", role="app"),)), deployment(2), deployment(3)], "app", "app", False, [1]),
        ([GOOD, deployment(2, "good", "db")], "db", "db", False, (Reason.NOT_FOUND, "db is at its oldest")),
    ],
)
def test_the_target_is_followed_by_what_it_skips(
    deployments: list[Deployment], present: str, role: str, with_data: bool, expected: Any
) -> None:
    def chosen() -> list[int]:
        states = [container(name, created_at=5) for name in present.split()]
        target, skipped = choice.choose_target(history(*deployments), states, role, with_data=with_data)
        return numbers([target, *skipped])

    check(chosen, expected)


@pytest.mark.parametrize(
    ("fields", "role", "with_data", "expected"),
    [
        ({}, "", False, (["id-old", "id-db"], (), ())),
        ({}, "", True, (["id-old", "id-db"], ("/srv@1", "data@1", "gone@1"), ("gone",))),
        ({}, "app", True, (["id-old", "id-db"], ("/srv@1", "gone@1"), ("gone",))),
        ({}, "db", True, (["id-db", "id-app"], ("data@1",), ())),
        ({}, "other", False, (Reason.CONFLICT, "does not include this container")),
        ({"snapshots": (), "missing": ("/a", "/b")}, "", True, (Reason.CONFLICT, "/a, /b was missing")),
        ({"snapshots": ()}, "db", True, (Reason.CONFLICT, "marked none")),
        ({"snapshots": (), "ended_at": 1}, "", True, (Reason.CONFLICT, "snapshot was skipped")),
        ({"snapshots": ()}, "", True, (Reason.CONFLICT, "leave out --with-data")),
    ],
)
def test_a_rollback_has_the_containers_and_data_of_its_role(
    views: Views, fields: dict[str, Any], role: str, with_data: bool, expected: Any
) -> None:
    present = [container(), container("db", mounts=(mount("data"),), **STOPPED)]
    put(views, *present, volume(), kept(container("old", mounts=(mount("/srv"),))))
    wanted = (member("old", role="app", volumes={"gone": 1}, marked=("gone",)), member("db"))
    target = deployment(1, **{"members": wanted, "snapshots": ("/srv@1", "data@1", "gone@1"), **fields})

    def planned() -> Any:
        rollback = choice.rollback_to(target, present, role, views, with_data=with_data)
        assert (rollback.to, [(each.name, each.activity.value) for each in rollback.former]) == (
            1,
            [("app", "service"), ("db", "stopped")],
        )
        return [each.container_id for each in rollback.wanted], rollback.restore, rollback.new_volumes

    check(planned, expected)


@pytest.mark.parametrize(
    ("verdict", "snapshots", "states", "expected"),
    [
        ("good", (), [container()], None),
        ("good", (), [container(container_id="new")], None),
        ("good", (), [container("renamed", container_id="id-app")], None),
        ("good", (), [], 0),
        ("good", ("data@1",), [kept(container(container_id="a"), "a", until=1), kept(container()), volume()], 150),
        ("good", (), [kept(container(), until=120)], 120),
        ("failed", ("data@1",), [kept(container())], 150),
        ("failed", ("data@1",), [kept(container()), volume()], None),
        ("failed", ("/srv@1",), [kept(container())], None),
    ],
)
def test_the_deployments_of_a_removed_project_expire(
    views: Views, verdict: str, snapshots: tuple[str, ...], states: list[Any], expected: int | None
) -> None:
    state, config = (
        history(replace(GOOD, snapshots=snapshots), deployment(2, verdict)),
        DaemonConfig(undo=UndoConfig(keep_for="50ns")),
    )
    assert targets.expiry_of(state, put(views, *states), config) == expected
    drops = targets.drops(state, views, config, 120)
    assert [(each.scope, each.number, each.reason) for each in drops] == [
        ("container/app", number, "all its containers are gone") for number in (1, 2) if expected in (0, 120)
    ]


OLDEST = member("oldest", volumes={"other": 5})
TARGET = member("old", images=("id-shop",), networks=attached("net"), volumes={"data": 5})
ALL = ["oldest", "other", "old", "shop", "net", "data"]


@pytest.mark.parametrize(
    ("current", "fields", "states", "evictable", "expirable", "size"),
    [
        (deployment(3), {}, [container()], ["oldest", "other"], ["other"], 1113),
        (
            deployment(3),
            {},
            [container(), volume(), image()],
            ["oldest", "other", "shop", "data"],
            ["other", "shop", "data"],
            1001,
        ),
        (deployment(3), {}, [container(), kept(volume())], ["oldest", "other"], ["other"], 1111),
        (deployment(3), {}, [], ALL, ALL, None),
        (deployment(3, "failed"), {}, [], ["oldest", "other"], ["other"], 1113),
        (deployment(3, members=(member(marked=("data",)),)), {}, [], ["oldest", "other"], ["other"], 1113),
        (deployment(3), {"rollback": Rollback(to=1, wanted=(OLDEST,))}, [], [], [], 1125),
        (deployment(3), {"rollback": Rollback(to=1, former=(OLDEST,))}, [], [], [], 1125),
    ],
)
def test_undo_keeps_what_deployments_need(
    views: Views,
    current: Deployment,
    fields: dict[str, Any],
    states: list[Any],
    evictable: list[str],
    expirable: list[str],
    size: int | None,
) -> None:
    put(
        views,
        history(
            deployment(1, members=(OLDEST,)),
            deployment(2, members=(TARGET,), snapshots=("data@2", "gone@2")),
            current,
            **fields,
        ),
    )
    put(
        views,
        kept(container("oldest"), size=4),
        kept(volume("other"), size=8),
        kept(container("old"), size=1),
        kept(image()),
        kept(network()),
        kept(volume(), size=2),
    )
    put(views, SnapshotState(reference="data@2", status=SnapshotStatus.READY, size_bytes=1000), *states)
    assert (ids(claims_of(views).discardable(Deleter.UNDO_SPACE)), ids(claims_of(views).expirable(199))) == (
        evictable,
        expirable,
    )
    assert disk.protected_sizes(views).get("app") == size
    assert targets.projects_needing(views) == {
        name: "app" for name in ALL if name not in expirable and (states or fields)
    }
    assert ("old" in ids(claims_of(views).expirable(200))) is False


@pytest.mark.parametrize(
    ("current", "states", "changed_at"),
    [
        (replace(FAILED, members=WITH_DATA), [container(finished_at=9)], 2),
        (replace(FAILED, members=WITH_DATA), [container(created_at=7)], 7),
        (replace(FAILED, members=WITH_DATA), [container(client_start_at=8)], 8),
        (replace(FAILED, members=WITH_DATA), [container(manually_stopped=True, finished_at=9)], 9),
        (replace(FAILED, members=WITH_DATA), [kept(container())], 100),
        (
            replace(FAILED, members=WITH_DATA),
            [container(manually_stopped=True, stop=StopIntent(signal=15, deadline=0, restart=False))],
            None,
        ),
    ],
)
def test_a_response_waits_until_clients_are_quiet(
    views: Views, current: Deployment, states: list[Any], changed_at: int | None
) -> None:
    assert automatic.quiet_at(history(GOOD, current), put(views, *states), Now(0, int, 0, 0)) == (
        changed_at and changed_at + 10 * SECOND_NS
    )


def failed(number: int, members: Any = WITH_DATA, **fields: Any) -> Deployment:
    members = tuple(replace(each, failure="exit", **fields) for each in members)
    return deployment(number, "failed", is_update=True, members=members, failed_role="app")


FIRST = deployment(1, members=(member("old", role="app"),), ended_at=1)
CRASHED = container(**EXITED, track_record=TrackRecord(trouble="exit"))
UNSTARTABLE = replace(CRASHED, started_at=0)
HOUR = 3600 * SECOND_NS


@pytest.mark.parametrize(
    ("deployments", "state", "now", "expected"),
    [
        ([FIRST, failed(2)], CRASHED, HOUR, (1, True)),
        ([FIRST, failed(2)], CRASHED, SECOND_NS, None),
        ([FIRST, failed(2)], container(), HOUR, None),
        ([FIRST, failed(2)], CRASHED, HOUR + 1, (Reason.CONFLICT, "more than an hour ago")),
        ([FIRST, failed(2)], UNSTARTABLE, HOUR, (1, False)),
        ([FIRST, failed(2, hook=Hook(has_run=True))], UNSTARTABLE, HOUR, (1, True)),
        ([FIRST, failed(2, WITHOUT_DATA)], CRASHED, HOUR, (1, False)),
        ([FIRST, failed(2), failed(3)], UNSTARTABLE, HOUR, (1, True)),
        ([FIRST, deployment(3, "untried", lineage=(1, 2)), failed(4)], CRASHED, HOUR, (Reason.CONFLICT, "is older")),
        ([FIRST, failed(2)], container(container_id="new"), HOUR, (Reason.CONFLICT, "has removed app")),
        ([FIRST, failed(2)], container(manually_stopped=True, **STOPPED), HOUR, (Reason.CONFLICT, "has stopped app")),
        ([FIRST, failed(2, activity=Activity.STOPPED)], container(manually_stopped=True, **STOPPED), HOUR, None),
        ([FIRST, failed(2, [member()])], CRASHED, HOUR, None),
        ([FIRST, failed(2, is_changed=False)], CRASHED, HOUR, None),
        ([deployment(1, "good", "db"), failed(2)], CRASHED, HOUR, None),
        ([failed(1), failed(2)], CRASHED, HOUR, (Reason.NOT_FOUND, "failed too")),
    ],
)
def test_an_automatic_rollback_needs_present_trouble_and_a_recent_target(
    views: Views, deployments: list[Deployment], state: ContainerState, now: int, expected: Any
) -> None:
    def decided() -> Any:
        way = automatic.decide_rollback(history(*deployments), put(views, state), Now(now, int, 0, 0))
        return way and (way.target.number, way.with_data)

    check(decided, expected)
