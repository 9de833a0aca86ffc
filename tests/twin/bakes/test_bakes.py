"""Generated bakes through buildx: which steps their targets share, and which secrets those have seen."""

import contextlib
import json
import shutil
import tempfile
import uuid
from pathlib import Path

import pytest

from tests.support.builds.classic import write
from tests.support.builds.results import saved_image
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Daemon
from tests.support.servers.downloads import changing_download
from tests.twin.bakes.model import COMMON, DOWNLOAD_PORT, Bake, Facts, bakes
from tests.twin.machine import TwinMachine, explore, step, trial
from tests.twin.twins import (
    CURRENT_VERSION,
    Twins,
    find_peer,
    major_version,
    running_registries,
    running_twins,
)

pytestmark = pytest.mark.root


class BakeMachine(TwinMachine):
    """Each step is a bake that has no step in common with the others."""

    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        self.folder = Path(tempfile.mkdtemp(prefix="twin-bake-"))
        twins.both(lambda daemon: daemon.post("/build/prune?all=1"))

    def teardown(self) -> None:
        shutil.rmtree(self.folder)

    @step(bake=bakes)
    def bake(self, bake: Bake) -> None:
        salt = uuid.uuid4().hex[:8]
        files = {f"{context}/Dockerfile": bake.dockerfile(salt) for context in (COMMON, *bake.targets)}
        files["earlier.json"] = json.dumps(bake.definition(salt, is_earlier=True))
        files["bake.json"] = json.dumps(bake.definition(salt, is_earlier=False))
        write(self.folder, {**files, "old": "old\n", "new": "new\n"})

        def facts(daemon: Daemon, *options: str) -> Facts:
            daemon.cli("buildx", "bake", *options, *bake.targets)
            return {target: facts_in(daemon, target) for target in bake.targets}

        def observe(daemon: Daemon) -> object:
            earlier = {} if bake.earlier == "nowhere" else facts(daemon, "--file=earlier.json")
            if bake.earlier == "exported":
                daemon.cli("rmi", *bake.targets)
                daemon.post("/build/prune?all=1")
            return bake.certain(facts(daemon, "--file=bake.json", f"--no-cache={bake.no_cache}"), earlier)

        self.twins.counts["bakes"] += 1
        with contextlib.chdir(self.folder):  # Newer versions of buildx refuse to read elsewhere.
            self.twins.same("bake", observe)


def facts_in(daemon: Daemon, image: str) -> dict[str, str]:
    files = saved_image(daemon, image)["files"]
    return {path.removeprefix("/facts/"): file["content"] for path, file in files.items() if path.startswith("/facts/")}


@trial
def test_random_bakes() -> None:
    if major_version(find_peer()) < CURRENT_VERSION:
        pytest.skip("bakes need a current dockerd on PATH")
    with (
        running_twins("overlayfs") as twins,  # Only the containerd image store exports caches.
        running_registries(twins),
        changing_download(twins.docker, DOWNLOAD_PORT),
        changing_download(twins.ishmael, DOWNLOAD_PORT),
    ):
        twins.both(install_buildx)
        explore(BakeMachine, twins, histories=25, steps=4)
