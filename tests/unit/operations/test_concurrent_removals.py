"""A removal or a prune spares what another request has changed since it was chosen."""

from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import trio

from engine.reactors.retention import RetentionPolicy
from tests.support.images import image_of, layer_of
from tests.support.parts.image_api import container, pulled
from tests.support.served_engine import running_engine

pytestmark = pytest.mark.root


def before_first_removal(monkeypatch: pytest.MonkeyPatch, action: Callable[[], Awaitable[object]]) -> None:
    """Run an action when the next removal has been chosen, but is not yet in the log."""
    terms_for = RetentionPolicy.terms_for

    async def interrupted(*arguments: Any) -> Any:
        monkeypatch.setattr(RetentionPolicy, "terms_for", terms_for)
        terms = await terms_for(*arguments)
        await action()
        return terms

    monkeypatch.setattr(RetentionPolicy, "terms_for", interrupted)


@pytest.mark.parametrize(
    ("method", "path", "tagged"),
    [("POST", "/images/prune", 0), ("POST", "/images/prune", 1), ("DELETE", "/images/app", 2)],
    ids=["first of a prune", "later in a prune", "rmi"],
)
async def test_an_image_that_is_tagged_meanwhile_stays(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, path: str, tagged: int
) -> None:
    async with running_engine(tmp_path) as engine:
        versions = [image_of(layer_of({"version": bytes([number])})) for number in range(3)]
        for version in versions:
            await pulled(engine, "app", version)
        image_id = versions[tagged].image_id
        before_first_removal(monkeypatch, lambda: engine.ask("POST", f"/images/{image_id}/tag?repo=release"))
        assert (await engine.ask(method, path))[0] == 200
        _, image = await engine.ask("GET", "/images/release/json")
        assert (image.get("Id"), image.get("RepoTags")) == (image_id, ["release:latest"])


async def test_a_prune_leaves_a_new_volume_with_a_chosen_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_engine(tmp_path) as engine:

        async def recreate() -> None:
            await engine.ask("DELETE", "/volumes/data")
            await engine.ask("POST", "/volumes/create", {"Name": "data"})

        for name in ("cache", "data"):
            await engine.ask("POST", "/volumes/create", {"Name": name, "Labels": {"scratch": ""}})
        before_first_removal(monkeypatch, recreate)
        filters = quote('{"all": ["true"], "label": ["scratch"]}')
        _, report = await engine.ask("POST", f"/volumes/prune?filters={filters}")
        assert report["VolumesDeleted"] == ["cache"]
        assert (await engine.ask("GET", "/volumes/data"))[0] == 200


async def test_a_prune_leaves_the_image_of_a_new_container(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_engine(tmp_path) as engine, trio.open_nursery() as nursery:

        async def create(task_status: trio.TaskStatus[None]) -> None:
            task_status.started()  # The prune goes on when the creation is decided, and waits for the disk.
            await container(engine, "app")

        await pulled(engine, "app", image_of(layer_of({"file": b""})))
        before_first_removal(monkeypatch, lambda: nursery.start(create))
        filters = quote('{"dangling": ["false"]}')
        _, report = await engine.ask("POST", f"/images/prune?filters={filters}")
        assert report["ImagesDeleted"] is None
