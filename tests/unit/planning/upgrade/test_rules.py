"""The rules of upgrades that a simulation cannot show, or only slowly."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from engine.aggregates.image.image import ImageAdded
from engine.aggregates.kept import KeptState, KeptStatus, ObjectKind, RemovedImage, RemovedObject
from engine.aggregates.upgrade import DropUpgrade
from engine.aggregates.values.upgrade import Baseline, Failure, Sighting
from engine.aggregates.values.volume.folders import Folder, parse_data
from engine.config.daemon import DaemonConfig
from engine.formats.project.inventory import Inventory, Purpose
from engine.planning.project.services import WantedService
from engine.planning.upgrade import messages, targets
from engine.planning.upgrade.check import Check, Expectation, Limits
from engine.planning.upgrade.members import Observation
from engine.planning.upgrade.parts import parts_of
from engine.planning.upgrade.plan import Facts, UpgradePlan
from engine.planning.upgrade.tags import Answer
from engine.planning.upgrade.wanted import UpgradeRequest
from engine.projections.views import Views
from tests.support.parts.views import claims_of
from tests.unit.planning.data.objects import container, history, image, member, put, service, upgrade


@pytest.mark.parametrize(
    ("needs", "mounts", "expected"),
    [
        ({"a": ["inactive"], "b": ["inactive"]}, {}, "a b c"),
        ({"a": ["c"], "b": ["c"]}, {}, "abc"),
        ({"a": ["b"]}, {"b": ["data"], "c": ["data"]}, "abc"),
        ({}, {"a": ["/covered"], "b": ["/covered/below"], "c": ["/"]}, "ab c"),
        ({}, {"a": ["/media", "cache"], "b": ["/media", "cache"]}, "a b c"),
    ],
)
def test_dependencies_and_covered_data_connect_services(needs: Any, mounts: Any, expected: str) -> None:
    sources = {name: list(map(parse_data, names)) for name, names in mounts.items()}
    parts = parts_of(dict.fromkeys("abc", ()) | needs, sources, [Folder("/covered"), parse_data("data")])
    assert list(map("".join, parts)) == expected.split()


def plan_of(views: Views, wanted: WantedService, state: Any = None, **options: Any) -> UpgradePlan:
    put(views, container(labels=service("app")), image())
    request = UpgradeRequest(services={"app": wanted}, **options)
    inventory = Inventory(project="shop", purpose=Purpose.UPGRADE, services=("app",), entries={})
    return UpgradePlan(state or history(), request, Facts(inventory, (), {}, 0), views)


def test_a_run_names_the_settings_that_it_cannot_compare(views: Views) -> None:
    plan = plan_of(views, WantedService(image="shop", hash=""))
    assert not plan.changes and "Only the images of app were compared" in next(plan.notes())


@pytest.mark.parametrize(("waiting_since", "is_warning"), [(90, False), (70, True)])
def test_a_tag_that_never_ages_is_a_warning(views: Views, waiting_since: int, is_warning: bool) -> None:
    answer = Answer(digest="sha256:" + "1" * 64, since=95, at=100)
    state = history()
    tags = {"shop": Sighting(digest=answer.digest, since=95, waiting_since=waiting_since)}
    state = replace(state, noted=replace(state.noted, tags=tags))
    plan = plan_of(views, WantedService(image="shop", hash="1"), state, min_age=10, answers={"shop": answer})
    outcome = messages.without_upgrade(state, plan.omissions, {})
    assert (plan.changes, outcome.exit_code, bool(outcome.warning)) == ({}, 0, is_warning)
    assert not messages.without_upgrade(replace(state, outcome=outcome), plan.omissions, {}).is_news


def test_a_job_extends_the_deadline_by_at_most_90_minutes() -> None:
    job = member(role="shop/job/1", baseline=Baseline.SUCCEEDED)
    check = Check(Expectation([job], {"job": 1}), Limits(observation_s=60, timeout_s=300), 0)
    running = [Observation(container(labels=service("job")))]
    assert next(minute for minute in range(200) if check.judge(running, minute * 60)) == 95


def test_a_missing_replica_fails_the_check() -> None:
    check = Check(Expectation([], {"app": 2}), Limits(observation_s=60, timeout_s=300), 0)
    verdict = check.judge([Observation(container(labels=service("app")))], 0)
    assert verdict and verdict.failure and verdict.failure.cause == "app has only 1 of its 2 containers"


@pytest.mark.parametrize(("hash_before", "is_kept"), [("1", False), ("0", True)])
def test_a_port_that_is_only_exposed_counts_unless_the_settings_change(hash_before: str, is_kept: bool) -> None:
    before = member(role="shop/app/1", baseline=Baseline.WORKING, config_hash=hash_before, ports=(80,))
    check = Check(Expectation([before], {"app": 1}), Limits(observation_s=0, timeout_s=0), 0)
    verdict = check.judge([Observation(container(labels=service("app")), frozenset([81]), frozenset([80]))], 0)
    assert verdict and (verdict.failure is None) == is_kept


@pytest.mark.parametrize(
    ("fields", "dropped"),
    [
        ({}, [1, 2]),
        ({"unrestored": 1}, [2]),
        ({"breakage": Failure(cause="", remedy="", container_ids=(), members=(), number=1)}, [2, 3]),
    ],
)
def test_the_oldest_upgrades_are_dropped_but_never_a_target(views: Views, fields: Any, dropped: list[int]) -> None:
    state = history(*map(upgrade, (1, 2, 3, 4)), **fields)
    commands = targets.drops(state, put(views, container(labels=service("app"))), DaemonConfig(upgrades_kept=1), 0)
    assert [command.number for command in commands if isinstance(command, DropUpgrade)] == dropped


def test_an_image_of_an_upgrade_keeps_one_record_after_its_expiry(views: Views) -> None:
    put(views, history(replace(upgrade(1), members=(member(images=("image",)),))))
    for name in ("earlier", "last", "tag"):
        removed_image = RemovedImage(added=Mock(ImageAdded, layers=()), target=Mock(), deleted=name != "tag")
        removed = RemovedObject(kind=ObjectKind.IMAGE, key="image", name=name, image=removed_image)
        put(views, KeptState(kept_id=name, status=KeptStatus.KEPT, removed=removed))
    assert [record.kept_id for record in claims_of(views).expirable(1)] == ["earlier", "tag"]
