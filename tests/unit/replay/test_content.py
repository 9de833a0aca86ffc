"""`replay why` for images and content: what uses it, and when it was removed."""

import json
from pathlib import Path

import pytest

from replay.cli.main import main
from tests.support.images import digest, image_of
from tests.support.parts.transfers import BASE, TOP, history, once, pull
from tests.support.served_engine import MemoryRegistry, TestEngine, running_engine

pytestmark = pytest.mark.root


class Why:
    def __init__(self, directory: Path, capsys: pytest.CaptureFixture[str]) -> None:
        self.path = directory / "events.db"
        self._capsys = capsys

    def __call__(self, word: str) -> str:
        return str(self._answer(word)["verdict"])

    def changes(self, word: str) -> list[str]:
        return [change["what"] for change in self._answer(word)["before"]]

    def _answer(self, word: str) -> dict:
        assert main(["--log", str(self.path), "--json", "why", word]) == 0, self._capsys.readouterr().err
        return json.loads(self._capsys.readouterr().out)


@pytest.mark.root
async def test_a_layer_is_kept_until_its_last_user_is_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    registry = MemoryRegistry()
    first, second = image_of(BASE), image_of(BASE, TOP)
    for tag, image in (("1", first), ("2", second)):
        registry.push("docker.io/library/alpine", tag, image)
    why = Why(tmp_path, capsys)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for tag in ("1", "2"):
            await engine.lines("POST", pull("alpine", tag))
        blob = json.loads(first.manifest)["layers"][0]["digest"]
        for word in (digest(BASE), blob, blob[7:19]):
            verdict = why(word)
            assert "It is kept by " in verdict
            assert "image alpine:1" in verdict
            assert "image alpine:2" in verdict
        assert "image alpine:1" not in why(digest(TOP))
        assert why("alpine:1").startswith("Image alpine:1 exists: it was added by pull ")

        await engine.ask("DELETE", "/images/alpine:2")
        await engine.until(lambda: len(list(engine.store.views.images)) == 1)
        assert "image alpine:2" not in why(digest(BASE))
        verdict = why(digest(TOP))
        assert verdict.startswith("It has been unused since @")
        assert "image alpine:2" in verdict
        blob = json.loads(second.manifest)["layers"][1]["digest"]
        for word in (digest(TOP), blob):
            assert why(word).endswith("With that it was discarded.")
        assert "Deleted with it: layers: 1, blobs: 3." in why("alpine:2")


async def test_a_lease_keeps_content_until_a_prune(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    registry = MemoryRegistry()
    image = image_of(BASE)
    registry.push("docker.io/library/alpine", "1", image)
    registry.blobs.pop(json.loads(image.manifest)["layers"][0]["digest"])
    why = Why(tmp_path, capsys)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        assert "error" in (await engine.lines("POST", pull("alpine", "1")))[-1]
        assert "the interrupted pull of alpine:1 until " in why(image.image_id)
        assert (await engine.ask("POST", "/images/prune"))[0] == 200
        verdict = why(image.image_id)
        assert "lease released: released by a prune (the images reactor)" in verdict
        assert verdict.endswith("it was unused, as found by a prune.")


async def test_discarded_content_that_was_never_used_is_explained(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """One event for everything that a collection finds, and none if there is nothing."""
    why = Why(tmp_path, capsys)

    async def orphaned(engine: TestEngine) -> None:
        for body in (b"one", b"two"):
            await engine.storage.blobs.ingest(once(body))
        assert await engine.images.recover() == 2
        assert await engine.images.recover() == 0

    async with running_engine(tmp_path, prepare=orphaned) as engine:
        events = [recorded.event for recorded in history(engine, "content")]
        assert [sorted(event.blobs) for event in events] == [sorted((digest(b"one"), digest(b"two")))]
        assert why(digest(b"one")).endswith("it was unused, as found by a start.")


async def test_an_image_is_explained_with_who_changed_its_tags(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    registry = MemoryRegistry()
    why = Why(tmp_path, capsys)
    async with running_engine(tmp_path, registry_port=registry) as engine:
        for tag, image in (("1", image_of(BASE)), ("2", image_of(BASE, TOP))):
            registry.push("docker.io/library/alpine", tag, image)
            await engine.lines("POST", pull("alpine", tag))
            await engine.ask("POST", f"/images/alpine:{tag}/tag?repo=app&tag=live")
        pulled, tagged, moved = why.changes("alpine:1")
        who = tagged.removesuffix(" tagged it app:live")
        assert (pulled, moved) == (f"{who} tagged it alpine:1", f"{who} moved the tag app:live to another image")
        await engine.ask("DELETE", "/images/app:live")
        assert why.changes("app:live")[-1] == f"{who} removed the tag app:live"
        await engine.ask("DELETE", "/images/alpine:2")
        assert " removed image alpine:2 " in why("alpine:2")
