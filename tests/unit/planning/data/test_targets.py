"""Where a rollback goes, by hand or automatically, and what is kept for it."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState, StopIntent
from engine.aggregates.deployment import Activity, Deployment, Response, Rollback, Standing, Verdict
from engine.aggregates.snapshot import SnapshotState, SnapshotStatus
from engine.aggregates.values.labels import OnFailedUpdate
from engine.config.daemon import DaemonConfig
from engine.config.undo import UndoConfig
from engine.lib.clock import SECOND_NS
from engine.lib.errors import Reason
from engine.planning.rollback import automatic, choice, targets
from engine.planning.rollback.standings import Comparison
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    EXITED,
    NEW,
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
        ([deployment(1), deployment(2, members=(member(created_at=5),)), deployment(3)], "app", "app", False, [1]),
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
    assert (ids(targets.evictable(views)), ids(targets.expirable(views, 199))) == (evictable, expirable)
    assert targets.protected_sizes(views).get("app") == size
    assert targets.projects_needing(views) == {
        name: "app" for name in ALL if name not in expirable and (states or fields)
    }
    assert ("old" in ids(targets.expirable(views, 200))) is False


@pytest.mark.parametrize(
    ("current", "states", "changed_at"),
    [
        (FAILED, [container()], None),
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
    assert automatic.response_due_at(history(GOOD, current), put(views, *states)) == (
        changed_at and changed_at + 10 * SECOND_NS
    )


RETRY = deployment(3, "failed", is_update=True, members=WITH_DATA)
LATE = 3660 * SECOND_NS + 1
TOO_OLD = (Reason.CONFLICT, "the data of deployment 1 is older")


@pytest.mark.parametrize(
    ("deployments", "state", "now", "expected"),
    [
        ([GOOD, replace(FAILED, members=WITH_DATA)], container(), LATE - 1, (1, True)),
        ([GOOD, replace(FAILED, members=WITH_DATA)], container(), LATE, TOO_OLD),
        ([replace(GOOD, ended_at=1), replace(FAILED, members=WITH_DATA)], container(), LATE, (1, True)),
        ([GOOD, replace(FAILED, members=WITH_DATA)], container(**NEW), LATE, (1, False)),
        ([GOOD, replace(FAILED, members=WITHOUT_DATA)], container(**EXITED), LATE, (1, False)),
        ([GOOD, FAILED, RETRY], container(**NEW), 0, (1, True)),
        ([GOOD, replace(FAILED, is_update=False), RETRY], container(), 0, TOO_OLD),
        ([GOOD, deployment(2), replace(RETRY, members=(*WITH_DATA,))], container(), 0, (2, False)),
        ([GOOD, deployment(2, "untried")], container(manually_stopped=True), 0, None),
        ([GOOD, replace(FAILED, boot_id="earlier")], container(), 0, (Reason.CONFLICT, "has booted")),
        ([GOOD, FAILED], container(container_id="new"), 0, (Reason.CONFLICT, "created or removed")),
        ([GOOD, FAILED], container(manually_stopped=True, **STOPPED), 0, (Reason.CONFLICT, "has stopped app")),
        (
            [GOOD, replace(FAILED, members=(member(activity=Activity.STOPPED),))],
            container(manually_stopped=True, **STOPPED),
            0,
            None,
        ),
        ([GOOD, FAILED], container(), 0, None),
        ([GOOD, replace(FAILED, members=(replace(*WITH_DATA, standing=Standing.WORKING),))], container(), 0, None),
        ([deployment(1, "good", "db"), replace(FAILED, members=WITH_DATA)], container(), 0, None),
        (
            [deployment(1, "failed"), replace(FAILED, members=WITH_DATA)],
            container(),
            0,
            (Reason.NOT_FOUND, "failed too"),
        ),
    ],
)
def test_an_automatic_rollback_restores_only_recent_data(
    views: Views, deployments: list[Deployment], state: ContainerState, now: int, expected: Any
) -> None:
    def target() -> Any:
        first, *earlier, current = deployments
        earlier = [
            replace(first, members=(member("old", role="app"),)) if first.members == GOOD.members else first,
            *earlier,
        ]
        if current.verdict is Verdict.FAILED:
            failed = (replace(each, verdict=Verdict.FAILED, failure="exit") for each in current.members)
            current = replace(current, members=tuple(failed), failed_role="app")
        found = automatic.target_of(history(*earlier, current), Comparison(put(views, state), bytes, now, 0), "", 60)
        return found and (found[0].number, found[1])

    check(target, expected)


def test_a_response_has_the_failure_of_the_service_with_the_label(views: Views) -> None:
    failed = replace(*WITH_DATA, verdict=Verdict.FAILED, failure="exit")
    state = history(deployment(1), deployment(2, "failed", members=(failed,), failed_role="app"))
    assert automatic.response_to(state, put(views, container()), 7) == Response(number=2, at=7, failure="exit")
