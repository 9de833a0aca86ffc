"""What a rollback removes and restores, and how it describes that."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.deployment import Activity, Member, Rollback
from engine.aggregates.values.container.compose import COMPOSE, PROJECT_LABEL
from engine.aggregates.values.container.config import ContainerConfig, EndpointConfig, HostConfig
from engine.aggregates.values.container.health import Health, HealthStatus
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.track_record import TrackRecord
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.protection import KEEP_LABEL
from engine.lib.errors import Reason
from engine.planning.rollback import changes, steps
from engine.projections.views import Views
from tests.unit.planning.data.objects import (
    EXITED,
    STOPPED,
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
    service,
    volume,
)

OWN = {"labels": {PROJECT_LABEL: "shop"}}
NOTHING = steps.Removals(stop=(), containers=(), networks=())
ON_NET = member(networks=attached("net"))


def decrypt(value: Any) -> bytes:
    return value


@pytest.mark.parametrize(
    ("fields", "snapshots", "expected"),
    [
        ({}, (), False),
        ({}, ("data@1",), True),
        ({"status": Status.PAUSED}, (), True),
        ({"status": Status.RESTARTING}, (), True),
        ({"status": Status.RESTARTING, "track_record": TrackRecord(completed_at=1)}, (), False),
        ({"health": Health(status=HealthStatus.UNHEALTHY)}, (), True),
    ],
)
def test_containers_restart_for_data_or_if_they_do_not_work(
    views: Views, fields: dict[str, Any], snapshots: tuple[str, ...], expected: bool
) -> None:
    rollback = Rollback(to=1, former=(member(), member("gone")), restore=snapshots)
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
        ([], (Reason.CONFLICT, "container app was removed and is not kept; choose another")),
        (
            [APP, replace(DATA, lost="full")],
            (Reason.CONFLICT, "volume data of app was removed and is not kept: full; create"),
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
    ("activity", "fields", "expected"),
    [("service", EXITED, True), ("job", EXITED, False), ("job", STOPPED, True), ("stopped", STOPPED, False)],
)
def test_services_and_unfinished_jobs_must_run(activity: str, fields: dict[str, Any], expected: bool) -> None:
    assert steps.must_run(member(activity=Activity(activity)), container(**fields)) is expected


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, "another container"),
        ({"image_id": "sha256:" + "1" * 64}, "image (shop id-shop -> shop 111111111111)"),
        ({"env": b'["B=1=2", "A=secret"]'}, "environment (A, B)"),
        ({"env": b'["%s=1", "%s=1"]' % (b"A" * 80, b"B" * 81)}, f"environment ({'A' * 80}, {'B' * 80}...)"),
        ({"config": ContainerConfig(cmd=("sh",)), "networks": attached("net")}, "command, networks"),
        ({"host": HostConfig(port_bindings={"80/tcp": ()})}, "ports"),
        ({"host": HostConfig(port_bindings={}, cap_add=())}, "another container"),
        ({"host": HostConfig(cap_add=("ALL",))}, "security options"),
        ({"mounts": (mount("data"),)}, "mounts"),
        ({"mounts": (mount("a" * 64),)}, "configuration"),
        ({"labels": {"a": "b"}}, "labels"),
        ({"labels": service("web")}, "configuration"),
        ({"host": HostConfig(memory=1)}, "configuration"),
        ({"host": HostConfig(runtime="runc")}, "another container"),
    ],
)
def test_a_replacement_is_described_without_secrets(views: Views, fields: dict[str, Any], expected: str) -> None:
    put(views, kept(container("old")), container(**fields))
    old = [member("old", role="app"), member("a"), member("same")]
    new = [member(networks=fields.get("networks", ())), member("b"), member("same")]
    assert changes.changes(old, new, views, decrypt) == {"a": "removed", "app": expected, "b": "added"}


def test_actions_name_each_container_and_network_once(views: Views) -> None:
    running = [container(**STOPPED), container("idle", **STOPPED), container("db"), container("same")]
    wanted = (member(container_id="old", networks=attached("net")), member("back"))
    removed = steps.Removals(stop=[container("db")], containers=(), networks=(network(), network("other")))
    put(views, network(), kept(network(internal=True)))
    assert changes.actions(
        Rollback(to=1, wanted=wanted, former=(member(), member("new"))), removed, running, views, decrypt
    ) == [
        ("replace", "app: another container"),
        ("restore", "back"),
        ("remove", "new"),
        ("replace", "network net"),
        ("remove", "network other"),
        ("start", "idle"),
        ("restart", "db"),
    ]


def old(*mounts: MountPoint, **fields: Any) -> ContainerState:
    return container(container_id="old", mounts=mounts, **fields)


@pytest.mark.parametrize(
    ("wanted", "state", "snapshots", "others", "expected"),
    [
        (
            member(volumes={"data": 5, "gone": 1}),
            old(mount("data")),
            (),
            [image()],
            ["/data of app is not restored: data keeps its present data"],
        ),
        (
            member(),
            old(mount("data"), mount("/srv/a"), mount("/etc", rw=False), MountPoint(type="tmpfs", destination="/a")),
            ("data@1", "/srv@1"),
            [],
            [],
        ),
        (
            member(),
            old(mount("/etc", rw=False), mount("/srv")),
            ("data@1",),
            [],
            ["/data of app is not restored: it is a bind mount of /srv"],
        ),
        (member(), old(mount("data")), ("other@1",), [], ["the deployment has no snapshot of volume data"]),
        (member(), old(mount("data")), ("other@1",), [volume(driver="rclone")], ["kept by the driver rclone"]),
        (
            member(volumes={"data": 4}),
            old(),
            (),
            [],
            ["volume data was removed and created again after that deployment; `--with-data`"],
        ),
        (member(volumes={"data": 4}), old(), ("data@1",), [], []),
        (ON_NET, old(), (), [network(), kept(network(internal=True))], ["network net keeps its newer settings"]),
        (member(activity=Activity.STOPPED), old(**STOPPED), (), [], ["app is left stopped"]),
        (member(activity=Activity.STOPPED), old(), (), [], []),
        (member(), old(), (), [container(labels={KEEP_LABEL: "true"})], ["app loses the label"]),
        (member(), old(labels={KEEP_LABEL: "true"}), (), [container(labels={KEEP_LABEL: "true"})], []),
        (member(), container(), (), [image(image_id="new")], []),
        (member(), old(), (), [image(image_id="new")], ["next `docker run` would deploy; `docker tag id-shop shop`"]),
        (
            member(),
            old(labels=service("web")),
            (),
            [image(image_id="new")],
            ["next `docker compose up` would", "the Compose file is not changed"],
        ),
        (member(), old(labels=service("web")), (), [container(labels=service("web"))], []),
    ],
)
def test_warnings_say_what_is_not_reverted(
    views: Views,
    wanted: Member,
    state: ContainerState,
    snapshots: tuple[str, ...],
    others: list[Any],
    expected: list[str],
) -> None:
    rollback = Rollback(to=1, wanted=(wanted,), former=(member(),), restore=snapshots)
    put(views, container(mounts=state.mounts), volume(), *others)
    check_sentences(dict.fromkeys(changes.warnings(rollback, NOTHING, [state], views)), expected)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("data", "data", []),
        ("new", "old", ["/data of app goes back to old; the newer data is in new"]),
        ("", "/srv", ["/data of app goes back to /srv"]),
        ("new", "", ["/data of app is no longer mounted; the newer data is in new"]),
    ],
)
def test_warnings_name_the_mounts_that_get_another_source(
    views: Views, before: str, after: str, expected: list[str]
) -> None:
    present, wanted = ((mount(source, rw=False),) if source else () for source in (before, after))
    rollback = Rollback(to=1, wanted=(member(),), former=(member(),))
    assert list(changes.warnings(rollback, NOTHING, [old(*wanted)], put(views, container(mounts=present)))) == expected
