"""An engine whose data root is on a slow disk, to which another program has just written a lot."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from engine.reactors.container.stop import KILL_AGAIN_S
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine
from tests.support.servers.slow_disk import SlowDisk, mounted_slow_disk

pytestmark = [pytest.mark.root, pytest.mark.slow]
BYTES_PER_S = 2_000_000
FLUSH_S = 0.03
BACKLOG_BYTES = int(1.5 * KILL_AGAIN_S * BYTES_PER_S)
SHOP = """
services:
  db:
    image: busybox
    pull_policy: never
    stop_signal: SIGKILL
    command: sleep 1000
    healthcheck: {{test: "true", interval: 1s}}
    volumes: ["data:/data"]
  app:
    image: busybox
    pull_policy: never
    stop_grace_period: 1s
    command: sleep 1000
    environment: [VERSION={version}]
    depends_on: {{db: {{condition: service_healthy}}}}
volumes:
  data:
"""


class EngineOnDisk(Engine):
    def __init__(self, disk: SlowDisk) -> None:
        super().__init__(f"--data-root={disk.path}/data")
        self.data_root = disk.path / "data"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[tuple[Engine, SlowDisk]]:
    with mounted_slow_disk(tmp_path / "disk") as disk, contextlib.ExitStack() as stack:
        engine = EngineOnDisk(disk)
        stack.callback(engine.close)
        stack.callback(disk.set_speed)
        engine.start()
        engine.load_busybox()
        yield engine, disk
        assert "Traceback" not in engine.log.read_text()


def test_stop_restart_and_removal_wait_for_the_disk(host: tuple[Engine, SlowDisk]) -> None:
    """The last unmount of an overlay syncs the whole file system, inside the exit of the container's process."""
    engine, disk = host
    options = {"stopped": (), "restarted": (), "removed": (), "sharing": ("--pid=host",)}
    for name, more in options.items():
        engine.cli("run", "-d", "--name", name, "--stop-timeout=0", *more, "busybox", "sh", "-c", "sleep 1000 & wait")
    old_pid = engine.json("/containers/restarted/json")["State"]["Pid"]
    disk.set_speed(BYTES_PER_S, FLUSH_S)
    disk.add_backlog(BACKLOG_BYTES)
    commands = [("stop", "stopped"), ("restart", "restarted"), ("rm", "-f", "removed"), ("restart", "sharing")]
    with ThreadPoolExecutor(len(commands)) as clients:
        done = list(clients.map(lambda command: engine.cli(*command, check=False), commands))
    assert [result.stderr for result in done] == [""] * len(commands)
    assert sorted(engine.out("ps", "-a", "--format", "{{.Names}} {{.State}}").splitlines()) == [
        "restarted running",
        "sharing running",
        "stopped exited",
    ]
    assert not Path(f"/proc/{old_pid}").exists(), "its overlay is unmounted before it ends"
    assert "kill_overdue" not in engine.replay("log", "--json").stdout


def test_a_project_is_started_updated_rolled_back_and_removed(host: tuple[Engine, SlowDisk], tmp_path: Path) -> None:
    engine, disk = host
    compose.install_plugin(engine)
    install_cli_plugins(engine)
    shop = compose.Project(engine, tmp_path)
    disk.set_speed(BYTES_PER_S, FLUSH_S)
    disk.add_backlog(BACKLOG_BYTES)
    shop.write(compose=SHOP.format(version=1))("up", "-d", "--wait")
    disk.add_backlog(BACKLOG_BYTES)
    shop.write(compose=SHOP.format(version=2)).upgrade()
    assert shop("exec", "app", "sh", "-c", "echo $VERSION") == "2"
    disk.add_backlog(BACKLOG_BYTES)
    engine.cli("rollback", "shop")
    assert shop("exec", "app", "sh", "-c", "echo $VERSION") == "1"
    disk.add_backlog(BACKLOG_BYTES)
    shop("down", "--volumes")
    assert (engine.json("/containers/json?all=1"), engine.json("/volumes")["Volumes"]) == ([], [])
