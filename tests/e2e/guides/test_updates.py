"""The guide "Update without fear", with the commands of the units in deploy/."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.engine import ROOT, Engine, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.images import busybox_layer, image_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import TestRegistry, running_registry, tool

pytestmark = [pytest.mark.root, pytest.mark.slow]
GOOD = "[ -e /config/pages ] || echo Welcome > /config/pages; exec sleep 1000"
BAD = "echo damaged > /config/pages; exit 1"


def as_script(unit: str) -> str:
    """Return what systemd would run for the instance `wiki` of a unit, without its optional files."""
    prefixes = {"WorkingDirectory": "cd ", "EnvironmentFile": "set -a; . ", "ExecStart": ""}
    text = (ROOT / "deploy" / unit).read_text().replace("%i", "wiki").replace("\\\n", " ").replace("$$", "$")
    settings = re.findall(r"^(\w+)=(.*)", text, re.MULTILINE)
    required = ((key, value) for key, value in settings if key in prefixes and not value.startswith("-"))
    return "(" + "; ".join(prefixes[key] + value for key, value in required) + ")"


def update(guide: Guide, engine: Engine, registry: TestRegistry, folder: Path) -> None:
    for section, command in (("Label the project", GOOD), ("When an update fails", BAD)):
        registry.push("wiki", "latest", image_of(busybox_layer(), Cmd=["sh", "-c", command]))
        if command == BAD:
            (folder / "wiki.env").write_text("A=1")
            (folder / "compose.override.yaml").write_text("services: {wiki: {env_file: wiki.env}}")
        guide.run(engine, section)
    assert "the engine asked to roll wiki back" in engine.replay("why", "wiki-wiki-1").stdout.lower()
    assert engine.replay("verify").returncode == 0
    assert "could not be rolled back" not in engine.log.read_text()
    container_id = engine.json("/containers/wiki-wiki-1/json")["Id"]
    script = as_script("ishmael-update@.service").replace("/srv/wiki", str(folder))
    done = subprocess.run(["bash", "-ec", script], env=engine.environment, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "It was not updated: wiki would get the version" in done.stderr, done.stderr
    assert engine.json("/containers/wiki-wiki-1/json")["Id"] == container_id
    engine.wait_for(lambda: "wiki: Not updated: wiki, because" in engine.out("why", "wiki"))


def test_a_bad_update_is_rolled_back_and_the_data_moves_to_another_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{Path(tool('restic')).parent}")
    cache = {"RESTIC_CACHE_DIR": str(tmp_path / "cache")}
    messages, flag = tmp_path / "messages.jsonl", config_flag(tmp_path / "etc")
    hook = {"name": "pager", "url": f"file://{messages}", "filters": {"event": ["condition_raised"]}}
    (tmp_path / "etc/daemon.json").write_text(json.dumps({"webhooks": [hook], "dependency-timeout": 10}))
    with running_engine(flag) as engine, standing_in(engine.name), running_registry(tmp_path / "registry") as registry:
        install_cli_plugins(engine)
        install_plugin(engine)
        replace = {
            "systemctl start ishmael-backup@wiki.service": as_script("ishmael-backup@.service"),
            "sftp:backup@example.com:wiki": tmp_path / "repository",
            "registry.example.com": registry.address,
            "/etc/restic": tmp_path / "restic",
            "/srv/wiki": tmp_path / "wiki",
        }
        with Guide("guides/updates.md", tmp_path, replace) as guide:
            update(guide, engine, registry, tmp_path / "wiki")
            guide.run(engine, "Back up every night", **cache)
            engine.wait_for(lambda: messages.exists() and "code 1. It was rolled back" in messages.read_text())
            shutil.move(tmp_path / "wiki/config", tmp_path / "lost")
            with running_engine() as other:
                install_cli_plugins(other)
                install_plugin(other)
                image = image_of(busybox_layer(), Cmd=["sleep", "1000"])
                other.post("/images/load?quiet=1", image.docker_archive(f"{registry.address}/wiki:latest"))
                guide.run(other, **cache)
