"""Which parts a project has, which versions a rollback holds back, and what `docker upgrade` leaves out."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from engine.aggregates.catalog import DEPLOYMENT
from engine.aggregates.deployment import HistoryState, HistoryStatus, Member, ReportUpgrade, Version
from engine.aggregates.values.container.track_record import TrackRecord
from engine.aggregates.values.upgrade import Findings
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.eventlog.codec import EventCodec
from engine.planning.rollback.held_versions import held_back
from engine.planning.rollback.members import member_of
from engine.planning.rollback.observations import Now
from engine.planning.rollback.parts import parts_of
from engine.planning.rollback.upgrades import Upgrade
from engine.planning.rollback.wanted import UpgradeRequest, WantedService
from engine.projections.views import Views
from tests.unit.planning.data.objects import NEW, container, deployment, image, mount, put, service, volume

NOW = Now(at=1000, moment_of=lambda at: at, observation_ns=60, timeout_ns=300)
NEEDS = {"app": ("db", "redis"), "db": (), "redis": (), "vault": ()}


def deployed(views: Views, name: str, version: str = "1", labels: Any = None, **fields: Any) -> Member:
    settings = {"config-hash": version, "depends_on": ",".join(NEEDS[name])}
    state = container(f"{name}-{version}", service(name, **settings) | (labels or {}), **fields)
    return member_of(state, put(views, state))


def history_of(views: Views, **fields: Any) -> HistoryState:
    """Return a project in version 1. `fields` are those of the database's container."""
    put(views, image())
    members = tuple(deployed(views, name, **(fields if name == "db" else {})) for name in NEEDS)
    current = deployment(1, members=members)
    return HistoryState(scope="project/shop", status=HistoryStatus.DEPLOYED, deployments=(current,))


def upgrade(history: HistoryState, views: Views, db: Any = None, **versions: str) -> Upgrade:
    services = {name: WantedService(hash=versions.get(name, "1"), depends_on=NEEDS[name]) for name in NEEDS}
    services["db"] = replace(services["db"], **(db or {}))
    return Upgrade(history, UpgradeRequest(services=services), views, NOW)


@pytest.mark.parametrize(
    ("needs", "mounts", "expected"),
    [
        ({"a": ["inactive"], "b": ["inactive"]}, {}, "a b c"),
        ({"a": ["c"], "b": ["c"]}, {}, "abc"),
        ({"a": ["b"]}, {"b": ["data"], "c": ["data"]}, "abc"),
        ({}, {"a": ["/marked"], "b": ["/marked/below"], "c": ["/"]}, "ab c"),
        ({}, {"a": ["/media"], "b": ["/media"]}, "a b c"),
    ],
)
def test_dependencies_volumes_and_marked_folders_connect_services(needs: Any, mounts: Any, expected: str) -> None:
    sources = {name: list(map(parse_data, names)) for name, names in mounts.items()}
    parts = parts_of(dict.fromkeys("abc", ()) | needs, sources, [Folder("/marked")])
    assert list(map("".join, parts)) == expected.split()


@pytest.mark.parametrize(
    ("changed", "failed", "troubled", "unstarted", "expected"),
    [
        ("app redis vault", "app", "vault", "", "app"),
        ("db redis vault", "app", "", "", "db+redis"),
        ("app db", "db", "", "app", "db"),
        ("app", "app", "", "app", ""),
        ("app vault", "", "app", "", "app"),
        ("app vault", "", "", "", "app vault"),
        ("vault", "app", "", "", "vault"),
    ],
)
def test_a_rollback_holds_back_what_has_failed_after_it_has_run(
    views: Views, changed: str, failed: str, troubled: str, unstarted: str, expected: str
) -> None:
    ending = []
    older = [deployed(views, name) for name in NEEDS]
    for name in NEEDS:
        fields: Any = NEW if name == unstarted else {}
        record = TrackRecord(trouble="has crashed" if name == troubled else "")
        member = deployed(views, name, "2" if name in changed else "1", track_record=record, **fields)
        ending.append(replace(member, failure="it has crashed" if name == failed else ""))
    combinations = held_back(ending, older, views, NOW)
    assert ["+".join(version.service for version in each) for each in combinations] == expected.split()


def test_a_combination_is_held_back_until_one_of_its_versions_is_another(views: Views) -> None:
    versions = tuple(Version(service=n, config_hash="2", image="shop", image_id="id-shop") for n in ("db", "redis"))
    history = replace(history_of(views), taken_back=(versions,))
    assert upgrade(history, views, {"hash": "2"}, redis="2", app="3", vault="2").services == {"vault"}
    assert upgrade(history, views, {"hash": "2"}, redis="3").services == set(NEEDS)


def test_what_version_0_5_has_taken_back_is_still_held_back(views: Views) -> None:
    history = history_of(views)
    versions = [
        {"service": name, "config_hash": digest, "image": "shop", "image_id": "id-shop"}
        for name, digest in (("app", "2"), ("vault", "1"))
    ]
    stored = {"rollback_requested": {"rollback": {"to": 1, "taken_back": versions}}, "rolled_back": {}}
    for name, fields in stored.items():
        data = msgspec.msgpack.encode((0, "", "", "", fields))
        history = DEPLOYMENT.evolve(history, EventCodec(DEPLOYMENT.events).decode(f"deployment.{name}@1", data)[2])
    assert upgrade(history, views, app="2").services == {"vault"}
    assert upgrade(history, views, app="2", vault="2").changed == {"vault"}
    assert upgrade(history, views, app="3").changed == {"app"}


@pytest.mark.parametrize(
    ("old_label", "new_label", "mounts", "is_left_out"),
    [
        ("/data", "", {"/data": "renamed"}, True),
        ("all", "all", {"/data/": "/srv/data"}, True),
        ("", "/data", {"/data": "renamed"}, True),
        ("", "", {"/data": "renamed"}, False),
        ("/data", "/data", {"/data": "data"}, False),
        ("/data", "/moved", {"/moved": "data"}, False),
    ],
)
def test_another_source_counts_only_at_a_marked_path(
    views: Views, old_label: str, new_label: str, mounts: Any, is_left_out: bool
) -> None:
    history = history_of(put(views, volume()), labels={"ishmael.snapshot": old_label}, mounts=(mount("data"),))
    left_out = upgrade(history, views, {"mounts": mounts, "labels": {"ishmael.snapshot": new_label}}).left_out
    assert [each.part for each in left_out] == [("app", "db", "redis")] * is_left_out


def test_a_run_is_recorded_only_if_it_ends_in_another_way_than_the_last(views: Views) -> None:
    history = history_of(views)
    runs = [("", ""), ("no pull", ""), ("no pull", ""), ("", "shop is down"), ("", "shop is down"), ("", "")]
    recorded = []
    for at, (failure, skipped) in enumerate(runs):
        report = ReportUpgrade(scope=history.scope, at=at, failure=failure, findings=Findings(skipped=skipped))
        for event in DEPLOYMENT.decide(history, report):
            history = DEPLOYMENT.evolve(history, event)
            recorded.append((at, history.upgrade_failure))
    assert recorded == [(1, "no pull"), (3, "no pull"), (5, "")]
