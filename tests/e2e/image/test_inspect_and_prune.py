"""What inspections, filters, prunes and concurrent removals say about images, as with dockerd."""

import io
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.slow]


def tags(engine: Engine) -> set[str]:
    return set(engine.out("images", "--format", "{{.Repository}}:{{.Tag}}").split())


@pytest.mark.parametrize("by_id", [False, True])
def test_of_concurrent_removals_one_succeeds_and_the_others_find_nothing(engine: Engine, by_id: bool) -> None:
    image_id = engine.out("commit", engine.out("create", "busybox", "true"), "brief")
    path = f"/images/{image_id if by_id else 'brief'}"
    with ThreadPoolExecutor(5) as threads:
        statuses = sorted(threads.map(lambda _: engine.request("DELETE", path)[0], range(5)))
    assert statuses == [200, 404, 404, 404, 404]


def test_a_prune_keeps_only_the_tags_that_containers_need(engine: Engine) -> None:
    engine.cli("tag", "busybox", "bb:one")
    engine.cli("create", engine.json("/images/busybox/json")["Id"], "true")
    engine.cli("image", "prune", "-af")
    assert tags(engine) == {"busybox:latest"}
    for tag in ("aa:named", "zz:unused"):
        engine.cli("tag", "busybox", tag)
    for tag in ("aa:named", "busybox"):
        engine.cli("create", tag, "true")
    engine.cli("image", "prune", "-af")
    assert tags(engine) == {"aa:named", "busybox:latest"}


def test_an_image_of_the_classic_builder_descends_from_its_base(engine: Engine) -> None:
    with engine.client() as client:
        image, _ = client.images.build(fileobj=io.BytesIO(b"FROM busybox\nENV A=b\n"), tag="child")
    assert engine.json("/v1.47/images/child/json")["Parent"] == engine.json("/images/busybox/json")["Id"]
    container = engine.out("create", image.id, "true")
    assert container in engine.out("ps", "-aq", "--no-trunc", "--filter", "ancestor=busybox")
