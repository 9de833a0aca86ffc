"""`docker image prune` keeps an image that was pulled by its digest, as with dockerd's containerd store."""

from pathlib import Path

import pytest

from tests.support.images import image_of, layer_of
from tests.support.parts.image_api import pulled
from tests.support.parts.indexes import listed
from tests.support.served_engine import MemoryRegistry, running_engine

pytestmark = pytest.mark.root

OLD, NEW = (image_of(layer_of({"version": version})) for version in (b"1", b"2"))


@pytest.mark.parametrize(
    ("steps", "is_kept"),
    [
        ("pull-digest", True),
        ("pull-digest pull-tag", True),
        ("pull-tag pull-digest", True),
        ("pull-tag", False),
        ("pull-digest tag", False),  # as `docker upgrade --min-age` does
    ],
)
async def test_an_image_whose_tag_has_moved_on_is_kept_only_for_its_digest(
    tmp_path: Path, steps: str, is_kept: bool
) -> None:
    registry = MemoryRegistry()
    digest = registry.push("docker.io/library/app", "v", OLD)
    requests = {
        "pull-digest": ("POST", f"/images/create?fromImage=app:v@{digest}"),
        "pull-tag": ("POST", "/images/create?fromImage=app:v"),
        "tag": ("POST", f"/images/app@{digest}/tag?repo=app&tag=v"),
    }
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for step in steps.split():
            assert (await engine.ask(*requests[step]))[0] in (200, 201)
        await pulled(engine, "app:v", NEW)
        dangling = await listed(engine, 'filters={"dangling":["true"]}')
        assert [row["Id"] for row in dangling] == ([] if is_kept else [OLD.image_id])
        await engine.ask("POST", "/images/prune")
        assert (OLD.image_id in [row["Id"] for row in await listed(engine)]) == is_kept
        await engine.ask("POST", '/images/prune?filters={"dangling":["false"]}')
        assert await listed(engine) == []
