"""After an upgrade, every name runs the same images as before, and saves and pushes at least the same manifests.

The last release fills a data root with a random history. It then shows what the names have, also after `docker undo` of
each removal. This checkout must show the same with a copy of that data root.
"""

import contextlib
import copy
import itertools
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from engine.planning.actors import CLIENT_PAUSE_NS_MAX
from tests.e2e.upgrades.releases import FORMER
from tests.sampling import SEED, only_in_trial, sample_size
from tests.support.engine import ROOT, Daemon, Engine
from tests.twin.differences import ABSENT, Difference, differences
from tests.twin.images.catalog import PLATFORMS, Catalog
from tests.twin.images.client import DEFAULT, OK, ImageClient, Outcome
from tests.twin.images.histories import RandomHistory
from tests.twin.images.registry import registry_for

pytestmark = [pytest.mark.root, only_in_trial("upgrade")]
_CURL_HTTP_ERROR = 22


def _as_keys(outcome: Outcome, *, only_images: bool = False) -> dict[str, object]:
    """Return a key for each manifest that was saved or pushed, so that further ones are no loss.

    With `only_images`, an index and its attestations do not count. `docker save --platform` writes only the image's
    manifest, as with dockerd, whereas version 0.5 wrote the index of an image that had attestations.
    """
    if outcome["status"] != OK:
        return {}
    if only_images:
        return dict.fromkeys((manifest for manifest in outcome["manifests"] if "attestation" not in manifest), "sent")
    keys = [*outcome["manifests"], *([] if outcome["top"] in outcome["manifests"] else [outcome["top"]])]
    return dict.fromkeys(keys, "sent")


def _holdings(client: ImageClient) -> dict[str, Any]:
    """Return what each name runs, saves and pushes, for each platform and without one."""
    holdings: dict[str, Any] = {}
    for name, image_id in client.ids().items():
        images = client.images(name)
        platforms = [DEFAULT, *(platform for platform in PLATFORMS if platform in images)]
        holdings[name] = {"id": image_id, "images": images}
        for platform in platforms:
            holdings[name][platform or "default"] = {
                "run": client.run(name, platform).get("image", ABSENT),
                "save": _as_keys(client.save(name, platform), only_images=platform != DEFAULT),
                "push": _as_keys(client.push(name, platform)),
            }
    return holdings


def _restore(daemon: Daemon, image_id: str) -> bool:
    """Ask from a new process. Otherwise timing would decide whether what it replaces joins an earlier removal."""
    url = f"http://engine/undo/restore?type=image&replace=1&name={image_id}"
    command = ["curl", "--silent", "--fail", "-XPOST", "--unix-socket", daemon.host.removeprefix("unix://"), url]
    status = subprocess.run(command, capture_output=True, check=False).returncode
    assert status in (0, _CURL_HTTP_ERROR)
    return status == 0


def _observe(client: ImageClient) -> dict[str, Any]:
    """Return the holdings at the start, and after each removed image has been restored, the newest first."""
    removed = [row for removal in client.daemon.json("/undo") for row in removal["Objects"] if row["Type"] == "image"]
    observed = {"start": _holdings(client)}
    for image_id in dict.fromkeys(row["ID"] for row in removed):
        if _restore(client.daemon, image_id):
            observed[f"undo of {image_id}"] = _holdings(client)
    return observed


def _losses(before: dict[str, Any], after: dict[str, Any]) -> list[Difference]:
    return [difference for difference in differences("names", before, after) if difference.docker != ABSENT]


@contextlib.contextmanager
def _restored_afterwards(engine: Engine, client: ImageClient) -> Iterator[None]:
    """Take back what the block does to the data root and the registry. The engine is stopped afterwards."""
    engine.stop()
    backup, content = engine.root / "backup", copy.deepcopy(client.registry.content)
    subprocess.run(["cp", "-a", engine.data_root, backup], check=True)
    engine.start()
    yield
    engine.stop()
    engine.data_root.rename(engine.root / "used")
    backup.rename(engine.data_root)
    client.registry.content = content


@pytest.mark.parametrize("seed", range(SEED, SEED + sample_size(50)))
def test_a_random_data_root_keeps_what_its_names_have(seed: int, undo_on_any_disk: str) -> None:
    assert FORMER, "ISHMAEL_FORMER must name the source tree of the last release"
    with contextlib.closing(Engine(undo_on_any_disk)) as engine, registry_for(engine) as registry:
        engine.source = Path(FORMER).resolve()
        engine.start()
        client = ImageClient(engine, registry, Catalog("upgrade"))
        history = RandomHistory(seed, lambda: {name: client.images(name) for name in client.ids()}, has_undo=False)
        for command in itertools.chain(history, history.last_removal()):
            command.apply(client)
        # Until then, the removal of this process's next container would make the history's removals the newest again.
        closed_at = time.time_ns() + CLIENT_PAUSE_NS_MAX
        with _restored_afterwards(engine, client):
            engine.wait_for(lambda: time.time_ns() > closed_at)
            before = _observe(client)
        engine.source = ROOT
        engine.start()
        losses = _losses(before, _observe(client))
    print(f"{len(history.commands)} commands, {len(before['start'])} names, {len(before) - 1} undos")
    report = [f"{loss.at}\n    before: {loss.docker}\n    after: {loss.ishmael}" for loss in losses]
    assert not losses, "\n".join([*report, "after:", *map(repr, history.commands)])
