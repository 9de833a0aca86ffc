"""A developer rebuilds a Compose project again and again on a small disk."""

from pathlib import Path

import pytest

from engine.planning.disk import SETTLE_S_MAX
from tests.e2e.disk.small_disk import MB, engine_on_small_disk, free_bytes
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin

pytestmark = [pytest.mark.root, pytest.mark.slow]
PROJECT = """
services:
  app: {build: ., command: sleep 1000, init: true, network_mode: none}
"""


def test_rebuilds_do_not_fill_the_disk(tmp_path: Path) -> None:
    (tmp_path / "compose.yaml").write_text(PROJECT)
    with engine_on_small_disk(200 * MB, {"disk": {"keep-free": "40%"}}) as engine:
        install_plugin(engine)
        engine.load_busybox()
        for number in range(8):  # Each takes 30 MB.
            step = f"RUN echo {number} && head -c {15 * MB} /dev/urandom > /app"
            (tmp_path / "Dockerfile").write_text(f"FROM busybox\n{step}\n")
            engine.cli("compose", "--project-directory", str(tmp_path), "-p", "shop", "up", "-d", "--build")
            engine.wait_for(lambda: free_bytes(engine) > 75 * MB, timeout_s=SETTLE_S_MAX + 20)
        engine.cli("exec", "shop-app-1", "test", "-s", "/app")


@pytest.mark.parametrize("writes", [False, True], ids=["empty containers", "containers with files"])
def test_replaced_images_go_before_a_removed_volume(tmp_path: Path, writes: bool) -> None:
    (tmp_path / "compose.yaml").write_text(PROJECT)
    with engine_on_small_disk(200 * MB, {"disk": {"keep-free": "25%"}}) as engine:
        install_plugin(engine)
        install_cli_plugins(engine)
        engine.load_busybox()
        engine.cli("run", "--rm", "-v", "precious:/data", "busybox", "sh", "-c", "echo rows > /data/table")
        engine.cli("volume", "rm", "precious")
        for number in range(3):
            step = f"RUN echo {number} && head -c {15 * MB} /dev/urandom > /app"
            (tmp_path / "Dockerfile").write_text(f"FROM busybox\n{step}\n")
            engine.cli("compose", "--project-directory", str(tmp_path), "-p", "shop", "up", "-d", "--build")
            if writes:
                engine.cli("exec", "shop-app-1", "sh", "-c", "echo compiled > /cache")
        engine.wait_for(lambda: all(row["Size"] >= 0 for removal in engine.json("/undo") for row in removal["Objects"]))
        (engine.data_root / "filler").write_bytes(bytes(free_bytes(engine) - 35 * MB))
        engine.wait_for(lambda: free_bytes(engine) > 50 * MB, timeout_s=SETTLE_S_MAX + 20)
        engine.cli("undo", "precious")
        assert engine.out("run", "--rm", "-v", "precious:/data", "busybox", "cat", "/data/table").strip() == "rows"
