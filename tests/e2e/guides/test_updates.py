"""The guide "Update without fear", with the commands of the units in deploy/."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.engine import ROOT, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.images import busybox_layer, image_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry

pytestmark = [pytest.mark.root, pytest.mark.slow]
GOOD = "[ -e /config/pages ] || echo Welcome > /config/pages; exec sleep 1000"
BAD = "echo damaged > /config/pages; exit 1"


def as_script(unit: str) -> str:
    """Return what systemd would run for the instance `wiki` of a unit."""
    prefixes = {"WorkingDirectory": "cd ", "EnvironmentFile": "set -a; . ", "ExecStart": ""}
    settings = re.findall(r"^(\w+)=(.*)", (ROOT / "deploy" / unit).read_text().replace("%i", "wiki"), re.MULTILINE)
    return "(" + "; ".join(prefixes[key] + value for key, value in settings if key in prefixes) + ")"


def test_a_bad_update_goes_back_by_itself(tmp_path: Path) -> None:
    """WIN-45."""
    messages, flag = tmp_path / "messages.jsonl", config_flag(tmp_path / "etc")
    hook = {"name": "pager", "url": f"file://{messages}", "filters": {"event": ["condition_raised"]}}
    (tmp_path / "etc/daemon.json").write_text(json.dumps({"webhooks": [hook]}))
    with running_engine(flag) as engine, standing_in(engine.name), running_registry(tmp_path / "registry") as registry:
        install_cli_plugins(engine)
        install_plugin(engine)
        replace = {
            "systemctl start ishmael-update@wiki.service": as_script("ishmael-update@.service"),
            "registry.example.com": registry.address,
            "/srv/": f"{tmp_path}/",
        }
        with Guide("guides/updates.md", tmp_path, replace) as guide:
            for section, command in (("Label the project", GOOD), ("When an update fails", BAD)):
                registry.push("wiki", "latest", image_of(busybox_layer(), Cmd=["sh", "-c", command]))
                guide.run(engine, section)
        engine.wait_for(lambda: messages.exists() and "has crashed 3 times. It was rolled back" in messages.read_text())
        assert "the engine asked to roll wiki back" in engine.replay("why", "wiki-wiki-1").stdout.lower()
        assert engine.replay("verify").returncode == 0
