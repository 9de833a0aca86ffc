"""Updates whose containers are created but never start, with the real Compose (docs/guides/updates.md)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import COMMAND_S, running_engine

COMPOSE = """
services:
  app:
    image: busybox
    command: sleep 1000
    stop_signal: SIGKILL
    restart: unless-stopped
    volumes: [./config:/config]
    labels: {{ishmael.on-failed-update: rollback-with-data{label}}}
    {change}
"""
FAULTS = {
    "large": (", ishmael.snapshot: /config", "environment: {VERSION: 2}", "folder-snapshot-limit"),
    "entrypoint": ("", "entrypoint: /missing", "/missing"),
    "port": ("", "ports: ['8080:80']", "8080"),
}
"""By project: more labels, what the update changes, and a part of the reason."""


@pytest.mark.slow
def test_an_update_that_cannot_start_is_rolled_back_without_a_snapshot(tmp_path: Path) -> None:
    with running_engine("--folder-snapshot-limit=1m") as engine:
        install_cli_plugins(engine)
        compose.install_plugin(engine)
        engine.cli("run", "-d", "--stop-signal=KILL", "-p", "8080:80", "busybox", "sleep", "1000")
        former = {}
        for name, (label, change, reason) in FAULTS.items():
            (tmp_path / name / "config").mkdir(parents=True)
            (tmp_path / name / "config/page").write_bytes(b"x" * (2 << 20))
            project = compose.Project(engine, tmp_path / name, name)
            project.write(compose=COMPOSE.format(label=label, change=""))("up", "-d")
            former[name] = engine.json(f"/containers/{name}-app-1/json")["Id"]
            project.write(compose=COMPOSE.format(label=label, change=change))
            assert reason in project.run("up", "-d").stderr

        def causes() -> dict[str, str]:
            conditions = (each for each in engine.json("/health")["Conditions"] if each["Kind"] == "rollback")
            return {each["Subject"].partition("/")[0]: each["Cause"] for each in conditions}

        engine.wait_for(lambda: causes().keys() == FAULTS.keys(), COMMAND_S)
        for name, (_, _, reason) in FAULTS.items():
            for text in (causes()[name], engine.cli("why", name, check=False).stdout):
                assert reason in text and "It was rolled back" in " ".join(text.split())
            assert engine.json(f"/containers/{former[name]}/json")["State"]["Running"]
