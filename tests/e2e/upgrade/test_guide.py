"""The guide "Update without fear", with the command of its unit in deploy/."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.support.commands.wiki_guides import BAD, GOOD, as_script, install_clients, publish
from tests.support.engine import running_engine
from tests.support.guides import Guide
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry, tool

pytestmark = [pytest.mark.root, pytest.mark.slow]


def test_a_good_release_is_kept_and_a_bad_one_is_rolled_back(tmp_path: Path) -> None:
    folder = tmp_path / "wiki"
    waits = ("--dependency-timeout=5", "--upgrade-observation=2")
    with running_engine(*waits) as engine, standing_in(engine.name), running_registry(tmp_path / "hub") as registry:
        install_clients(engine)

        def run_timer(options: str = "") -> str:
            script = as_script("ishmael-update.service").replace("/etc/ishmael", str(tmp_path))
            path = f"{Path(tool('docker')).parent}:{os.environ['PATH']}"
            environment = engine.environment | {"OPTIONS": options, "PATH": path}
            done = subprocess.run(["bash", "-ec", f"{script} 2>&1"], env=environment, text=True, stdout=subprocess.PIPE)
            assert done.returncode == 0, done.stdout
            return done.stdout

        replace = {"registry.example.com": registry.address, "/srv/wiki": folder}
        with Guide("guides/updates.md", tmp_path, replace) as guide:
            publish(registry, "1.0", GOOD)
            guide.run(engine, "Update a project")
            first = engine.json("/containers/wiki-wiki-1/json")["Id"]
            assert "No container of the Compose project wiki has failed." in engine.out("why", "wiki")
            assert "no object named" in engine.replay("show", "wiki").stderr
            assert "wiki is up to date" in run_timer()
            publish(registry, "1.1", GOOD)
            assert "An upgrade would update wiki" in run_timer("--dry-run")
            assert "will not be old enough" in run_timer("--min-age 3d")
            guide.run(engine, "A good release")
            publish(registry, "1.2", BAD)
            guide.run(engine, "A bad release")
            explanation = engine.out("why", "wiki")
            assert re.search(rf"last output +cannot migrate.*snapshot +{folder}/config.*held back", explanation, re.S)
            assert "the engine rolled wiki back with its data" in engine.out("why", "wiki-wiki-1")
            assert "was rolled back before" in run_timer()
            guide.run(engine, "Go back later", "Update every night")
        assert engine.json("/containers/wiki-wiki-1/json")["Id"] == first
        assert engine.replay("verify").returncode == 0
