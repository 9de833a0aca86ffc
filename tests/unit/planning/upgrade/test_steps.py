"""What a rollback removes and restores, and how it describes that."""

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.upgrade import Rollback
from engine.aggregates.values.container.compose import COMPOSE, PROJECT_LABEL
from engine.aggregates.values.container.config import EndpointConfig, HostConfig
from engine.aggregates.values.container.health import Health, HealthStatus
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.upgrade import Baseline, Member
from engine.lib.errors import Reason
from engine.planning.upgrade import steps
from engine.planning.upgrade.rollback import actions, warnings
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    EXITED,
    STOPPED,
    TERMS,
    attached,
    check,
    check_sentences,
    container,
    ids,
    image,
    kept,
    member,
    mount,
    network,
    put,
    volume,
)

OWN = {"labels": {PROJECT_LABEL: "shop"}}
NOTHING = steps.Removals(stop=(), containers=(), networks=())
ON_NET = member(networks=attached("net"))


@pytest.mark.parametrize(
    ("fields", "snapshots", "expected"),
    [
        ({}, (), False),
        ({}, ("data@1",), True),
        ({"status": Status.RESTARTING}, (), True),
        ({"health": Health(status=HealthStatus.UNHEALTHY)}, (), True),
    ],
)
def test_containers_restart_for_data_or_if_they_do_not_work(
    views: Views, fields: dict[str, Any], snapshots: tuple[str, ...], expected: bool
) -> None:
    rollback = Rollback(number=1, by=TERMS.by, former=(member(), member("gone")), restore=snapshots)
    assert steps.to_restart(rollback, put(views, container(**fields))) == ({"id-app"} if expected else set())


@pytest.mark.parametrize(
    ("wanted", "states", "expected"),
    [
        (ON_NET, [], ""),
        (replace(ON_NET, name="former"), [], "stop remove"),
        (replace(ON_NET, container_id="old"), [], "stop remove"),
        (ON_NET, [container(networks=attached("net"), status=Status.REMOVING)], "remove"),
        (ON_NET, [container(networks=(NetworkAttachment(name="net"),))], ""),
        (member(networks=(NetworkAttachment(name="net", config=EndpointConfig(aliases=("a",))),)), [], "stop remove"),
        (member(), [], "stop remove network"),
        (member(), [network(of_swarm=True, **OWN)], "stop remove"),
        (member(), [network(ipam_driver="infoblox", **OWN)], "stop remove"),
        (member(), [network("unused", **OWN)], "stop remove network"),
        (ON_NET, [kept(network(labels={PROJECT_LABEL: "shop", COMPOSE + "version": "1"}))], ""),
        (ON_NET, [kept(network(internal=True))], "stop remove network"),
        (ON_NET, [kept(network(labels={"a": "b"}))], "stop remove network"),
        (ON_NET, [kept(network("net", "10.0.0.0/24"))], "stop remove network"),
        (ON_NET, [kept(network("net", "10.0.0.0/24", has_automatic_subnets=True))], ""),
    ],
)
def test_only_what_differs_is_removed(views: Views, wanted: Member, states: list[Any], expected: str) -> None:
    put(views, container(networks=attached("net")), network(**OWN), *states)
    found = steps.removals("project/shop", [wanted], [ON_NET], (), views)
    assert ["stop"] * len(found.stop) + ["remove"] * len(found.containers) + ["network"] * len(
        found.networks
    ) == expected.split()


NEEDY = member(networks=attached("net"), volumes={"data": 5}, images=("id-shop",))
APP, DATA, SHOP, NET = (
    kept(container("renamed", container_id="id-app"), "app"),
    kept(volume()),
    kept(image()),
    kept(network()),
)


@pytest.mark.parametrize(
    ("states", "expected"),
    [
        ([container(), APP], []),
        ([APP, DATA, SHOP, NET], ["app", "data", "shop", "net"]),
        ([APP, volume(), image(), network(), NET], ["app"]),
        ([APP, DATA, SHOP, replace(NET, lost="full")], ["app", "data", "shop"]),
        ([container(container_id="new")], (Reason.CONFLICT, "another container has the name app")),
        ([], (Reason.CONFLICT, "container app was removed and can no longer be restored; choose another")),
        (
            [APP, replace(DATA, lost="full")],
            (Reason.CONFLICT, "volume data of app was removed and can no longer be restored: full; create"),
        ),
        ([APP, DATA], (Reason.CONFLICT, "image id-shop of app")),
    ],
)
def test_only_what_is_missing_is_restored(views: Views, states: list[Any], expected: Any) -> None:
    check(lambda: ids(steps.restores([member("db"), NEEDY], put(views, container("db"), *states))), expected)


def test_a_container_is_restored_as_the_member_was_and_an_image_without_tags(views: Views) -> None:
    app, shop = (record.removed for record in steps.restores([NEEDY], put(views, APP, SHOP, volume())))
    assert (app.name, app.was_running, app.container.name, app.container.networks) == (
        "app",
        False,
        "app",
        NEEDY.networks,
    )
    assert shop.image.tags == {}


@pytest.mark.parametrize(
    ("baseline", "fields", "expected"),
    [
        ("working", EXITED, True),
        ("succeeded", EXITED, False),
        ("succeeded", STOPPED, True),
        ("stopped", STOPPED, False),
    ],
)
def test_services_and_unfinished_jobs_must_run(baseline: str, fields: dict[str, Any], expected: bool) -> None:
    assert steps.must_run(member(baseline=Baseline(baseline)), container(**fields)) is expected


def test_only_the_projects_own_unshared_networks_are_removed(views: Views) -> None:
    put(views, network("own", **OWN), network("shared", **OWN), network("external"))
    networks = attached("own", "shared", "external")
    put(views, container("proxy", networks=attached("shared")), container("new", networks=networks))
    removals = steps.removals("project/shop", [member()], [member("new", networks=networks)], (), views)
    assert [network.network_id for network in removals.networks] == ["id-own"]


def test_a_container_restarts_with_the_owner_of_its_namespace(views: Views) -> None:
    put(views, container("sidecar", host=HostConfig(network_mode="container:id-app")), container(), container("db"))
    members = [member(name) for name in ("sidecar", "app", "db")]
    removals = steps.removals("project/shop", members, members, {"id-app"}, views)
    assert ({state.name for state in removals.stop}, removals.containers) == ({"app", "sidecar"}, ())


def test_actions_name_each_container_and_network_once(views: Views) -> None:
    running = [container("idle", **STOPPED), container("db"), container("same")]
    staying = tuple(member(state.name) for state in running)
    wanted = (member(container_id="old", networks=attached("net"), images=("1",)), member("back", images=("1",)))
    rollback = Rollback(number=1, by=TERMS.by, wanted=wanted + staying, former=(member(), member("new"), *staying))
    removals = steps.Removals(stop=[container("db")], containers=(), networks=(network(), network("other")))
    assert list(
        actions(rollback, removals, running, put(views, *running, network(), kept(network(internal=True))))
    ) == [
        "replace app with the old container that has the image 1",
        "restore back",
        "start idle",
        "restart db",
        "remove new",
        "replace network net",
        "remove network other",
    ]


@pytest.mark.parametrize(
    ("wanted", "snapshots", "states", "expected"),
    [
        (member(volumes={"data": 5}), (), [], []),
        (member(volumes={"data": 4}), (), [], ["volume data was removed and created again"]),
        (member(volumes={"data": 4}), ("data@1",), [], []),
        (ON_NET, (), [network(), kept(network(internal=True))], ["network net keeps its newer settings"]),
        (
            member(container_id="id-old"),
            (),
            [kept(container("old", mounts=(mount("/srv"),)))],
            [
                "app mounts /srv at /data, as it did before the upgrade. "
                "The data that the new version wrote stays in data"
            ],
        ),
    ],
)
def test_warnings_say_what_is_not_reverted(
    views: Views, wanted: Member, snapshots: tuple[str, ...], states: list[Any], expected: list[str]
) -> None:
    rollback = Rollback(number=1, by=TERMS.by, wanted=(wanted,), former=(member(),), restore=snapshots)
    put(views, container(mounts=(mount("data"),)), volume(), *states)
    check_sentences(warnings(rollback, NOTHING, views), expected)
