"""The ages of tags for `docker upgrade --min-age`, and the images about which registries are asked."""

from typing import Any

import pytest

from engine.aggregates.values.upgrade import Sighting
from engine.cli.plugins import compose_model
from engine.planning.project.services import WantedService
from engine.planning.upgrade.tags import NoDigest, answer_of, sightings_after
from engine.planning.upgrade.wanted import UpgradeRequest, WantedImages
from engine.projections.views import Views
from tests.unit.planning.data.objects import container, history, image, put, service


@pytest.mark.parametrize(
    ("checks", "since"),
    [("a a a", 0), ("a b a", 2), ("a missing a", 2), ("a unreachable a", 0), ("unreachable a a", 1)],
)
def test_a_tag_is_as_old_as_the_first_of_the_checks_that_have_all_seen_its_digest(checks: str, since: int) -> None:
    record = {"gone": Sighting(digest="a", since=0, waiting_since=0)}
    for now_ns, word in enumerate(checks.split()):
        answer = answer_of(word if len(word) == 1 else NoDigest(word), record.get("app"), now_ns)
        record = sightings_after({"app": answer}, record, {"app"}, ())
    assert [(name, seen.digest, seen.since) for name, seen in record.items()] == [("app", "a", since)]


@pytest.mark.parametrize(
    ("settings", "refreshed", "required"),
    [
        ({"image": "app:1", "pre_start": [{"image": "hook:1"}]}, ["app:1", "hook:1"], []),
        ({"image": "host:5000/app", "pull_policy": "missing"}, ["host:5000/app"], []),
        ({"image": "app:1", "pull_policy": "missing"}, [], ["app:1"]),
        ({"image": "app", "pull_policy": "never", "volumes": [{"type": "image", "source": "code"}]}, [], ["code"]),
        ({"image": "shop-built:latest"}, [], []),
    ],
)
def test_the_images_to_ask_about_are_those_that_compose_would_pull(
    settings: Any, refreshed: Any, required: Any
) -> None:
    wanted: Any = compose_model.services({"name": "shop", "services": {"app": settings, "built": {"build": {}}}}, {})
    assert (wanted["app"]["Refreshed"], wanted["app"]["Required"]) == (refreshed, required)


@pytest.mark.parametrize(("min_age", "expected"), [(0, {"absent"}), (1, {"absent", "moved"})])
def test_a_tag_that_no_pull_refreshes_is_judged_if_it_has_moved(views: Views, min_age: int, expected: Any) -> None:
    put(views, container(labels=service("app")), image(), image("moved"))
    wanted = WantedService(required=("shop", "moved", "absent"), refreshed=("0" * 64,))
    request = UpgradeRequest(services={"app": wanted}, min_age=min_age)
    assert WantedImages(history(), request, views).to_ask(["app"]) == expected
