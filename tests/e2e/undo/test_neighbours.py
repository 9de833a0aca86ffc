"""Rollbacks and backups of a project whose folder is moved, or is mounted by a container outside the project."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.clients import compose
from tests.support.commands.rollbacks import inspect, plugins
from tests.support.engine import Engine

__all__ = ["plugins"]

pytestmark = [pytest.mark.root, pytest.mark.slow]
WIKI = """
services:
  app:
    image: busybox
    stop_signal: SIGKILL
    command: sleep 1000
    environment: [VERSION={version}, A=1, B=2]
    volumes: [./config:/config]
    labels: {{ishmael.snapshot: /config}}
  sidecar:
    image: busybox
    stop_signal: SIGKILL
    command: sleep 1000
    environment: [A=1, B=2]
    extra_hosts: ["a:192.0.2.1", "b:192.0.2.2"]
    volumes: [/cache]
    network_mode: bridge
"""


def deploy(engine: Engine, folder: Path, version: int) -> compose.Project:
    (folder / "config").mkdir(parents=True, exist_ok=True)
    project = compose.Project(engine, folder).write(compose=WIKI.format(version=version))
    project("up", "-d", "--force-recreate")
    (folder / "config/page").write_text(str(version))
    return project


def test_a_moved_project_is_neither_rolled_back_nor_backed_up_to_an_empty_folder(
    engine: Engine, tmp_path: Path
) -> None:
    project = deploy(engine, tmp_path / "wiki", 1)
    project("stop")
    (tmp_path / "wiki").rename(tmp_path / "new")
    backup = ("snapshot", "export", "--project", "shop", "-o", str(tmp_path / "backup.tar"))
    assert "wiki/config of shop-app-1 is gone" in engine.cli(*backup, check=False).stderr
    deploy(engine, tmp_path / "new", 2)
    engine.cli(*backup)
    assert "--accept-folders" in engine.cli("rollback", "shop", check=False).stderr
    assert not (tmp_path / "wiki").exists()
    plan = engine.cli("rollback", "--accept-folders", "--dry-run", "shop")
    assert "a start creates it empty" in plan.stderr and f"the newer data is in {tmp_path}/new/config" in plan.stderr
    assert "shop-sidecar-1: another container" in plan.stdout


@pytest.mark.parametrize("use", ["sleep 1000 3>> /stacks/wiki/config/page", "/stacks/wiki/config/sleep 1000"])
def test_a_container_above_the_folder_is_paused_unless_it_uses_a_file(engine: Engine, tmp_path: Path, use: str) -> None:
    for version in (1, 2):
        deploy(engine, tmp_path / "wiki", version)
    options = ("-d", "--stop-signal", "SIGKILL", "-v", f"{tmp_path}:/stacks", "busybox", "sh", "-c")
    engine.cli("run", "--name", "reader", *options, "exec sleep 1000 3< /stacks/wiki/config/page")
    engine.cli("run", "--name", "user", *options, f"cp /bin/busybox /stacks/wiki/config/sleep; exec {use}")
    path = "/deployments/shop/rollback?with-data=1&detach=1"
    engine.wait_for(lambda: b"user has /stacks/wiki/config/" in engine.request("POST", f"{path}&dry-run=1")[1])
    engine.cli("rm", "-f", "user")
    before = inspect(engine, "reader")["State"]
    status, answer = engine.request("POST", path)
    assert status == 200 and b"reader is paused during the restore" in answer, answer
    assert ((tmp_path / "wiki/config/page").read_text(), inspect(engine, "reader")["State"]) == ("1", before)
