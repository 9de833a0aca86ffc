"""A `pre_start` hook of the current Compose is confined like its service."""

import json
import os
from pathlib import Path

import pytest

from tests.support.clients import compose
from tests.support.engine import Engine
from tests.support.network.internet import EVIL

pytestmark = [pytest.mark.root, pytest.mark.slow]


def up(engine: Engine, folder: Path, hook: str, *options: str) -> int:
    """Start a service with a hook, and return the exit code of Compose."""
    service = {
        "image": "busybox",
        "command": "true",
        "volumes": [".:/out"],
        "security_opt": options,
        "pre_start": [{"command": ["sh", "-c", hook]}],
    }
    (folder / "compose.yaml").write_text(json.dumps({"name": "hooked", "services": {"app": service}}))
    return engine.cli("compose", f"--project-directory={folder}", "up", "-d", check=False).returncode


def test_a_hook_has_the_list_the_ids_and_the_time_limit_of_its_service(engine: Engine, tmp_path: Path) -> None:
    compose.install_current_plugin(engine)
    os.chown(tmp_path, 1000, 1000)
    hook = f"cd /out; rm -f *.txt; wget -qO- {EVIL} > page.txt; cat /proc/self/uid_map > ids.txt"
    assert up(engine, tmp_path, hook, "egress=none", "userns=auto", "idmap=/out") == 0
    assert (tmp_path / "page.txt").read_text() == ""
    assert (tmp_path / "ids.txt").read_text().split()[2] == "65536"

    assert up(engine, tmp_path, hook) == 0
    assert (tmp_path / "page.txt").read_text() == "hello\n"

    assert up(engine, tmp_path, "trap 'exit 1' TERM; sleep 1000 & wait", "timeout=1s") != 0
