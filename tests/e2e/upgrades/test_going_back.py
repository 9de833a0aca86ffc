"""A restored log loses no file, and starts nothing on newer data ("Go back" in upgrade-the-engine.md)."""

import contextlib
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.upgrades.releases import FORMER, OLDER, set_aside
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import Project, install_plugin
from tests.support.engine import ROOT, Engine, run_ishmaeld

pytestmark = [pytest.mark.root, pytest.mark.slow]

RELEASES = [Path(source).resolve() for source in (FORMER, OLDER) if source] or [ROOT]
SLEEP = ("--init", "busybox", "sleep", "10000")
COMPOSE = """
services:
  app:
    image: app
    init: true
    restart: always
    command: [sh, -c, "cat /version >>/data/versions; exec sleep 10000"]
    volumes: ["data:/data"]
volumes:
  data:
"""


@pytest.fixture
def engine() -> Iterator[Engine]:
    with contextlib.closing(Engine("--live-restore")) as engine:
        yield engine


def running(engine: Engine) -> set[str]:
    return set(engine.out("ps", "--format={{.Names}}").split())


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_going_back_keeps_newer_files_and_holds_older_containers(engine: Engine, release: Path, tmp_path: Path) -> None:
    backup, folder = tmp_path / "backup", tmp_path / "site"
    engine.source = release
    engine.start()
    engine.load_busybox()
    engine.cli("run", "--rm", "-v", "pages:/data", "busybox", "true")
    mounts = {"db": "rows:/data", "site": f"{folder}/html:/data:ro", "web": "pages:/data", "cache": "rows:/data"}
    for name, mount in mounts.items():
        engine.cli("run", "-d", "--name", name, "--restart=always", "-v", mount, *SLEEP)
    assert engine.replay("backup", "--keys", str(backup)).returncode == 0

    engine.source = ROOT
    engine.restart()
    engine.cli("rm", "-f", "db")
    engine.cli("stop", "site", "web")
    engine.cli("run", "--rm", "--name=migration", "-v", f"{folder}:/data", "busybox", "true")
    options = ("--name=db2", "-v", "rows:/data", "-v", "pages:/pages:ro", "-v", "new:/new")
    engine.cli("run", "-d", *options, "busybox", "sh", "-c", "echo said; touch /precious /new/file; exec sleep 10000")
    newer = engine.json("/containers/db2/json")
    engine.wait_for((engine.data_root / "volumes/new/_data/file").exists)
    engine.cli("pause", "db2")
    engine.stop()

    done = run_ishmaeld("restore", "--force", str(backup), *engine.arguments)
    assert done.returncode == 0, done.stderr
    assert not Path(f"/proc/{newer['State']['Pid']}").exists()
    engine.source = release
    engine.start()
    engine.restart()

    engine.wait_for(lambda: running(engine) >= {"web", "cache"})
    assert running(engine) == {"web", "cache"}, "one shares only what db2 could read, and the other has never stopped"
    assert "db stays stopped, because its data may have been changed by db2." in done.stdout
    assert "site stays stopped, because its data may have been changed by migration." in done.stdout
    assert "docker update --restart always db" in done.stdout
    assert set_aside(engine, f"{newer['Id']}/upper/precious")
    (log,) = set_aside(engine, f"{newer['Id']}/*-json.log", "containers")
    assert "said" in log.read_text()
    assert (engine.data_root / "volumes/new/_data/file").exists()
    engine.cli("start", "db")
    assert "Traceback" not in engine.log.read_text()


@pytest.mark.parametrize("release", RELEASES, ids=lambda path: path.name)
def test_a_project_keeps_its_update_if_its_images_are_saved_and_loaded(
    engine: Engine, release: Path, tmp_path: Path
) -> None:
    """The image is built locally, so no pull could move its tag to the newer version again."""
    backup, archive = tmp_path / "backup", tmp_path / "images.tar"
    compose = Project(engine, tmp_path).write(compose=COMPOSE)

    def versions_that_ran() -> list[str]:
        return (engine.data_root / "volumes/shop_data/_data/versions").read_text().split()

    def deploy(version: str) -> None:
        engine.cli("build", "--tag=app", "-", data=f"FROM busybox\nRUN echo {version} >/version\n")
        compose("up", "-d")
        engine.wait_for(lambda: version in compose("exec", "app", "cat", "/data/versions", check=False))

    engine.source = release
    engine.start()
    engine.load_busybox()
    install_plugin(engine)
    deploy("old")
    assert engine.replay("backup", "--keys", str(backup)).returncode == 0
    engine.source = ROOT
    engine.restart()
    deploy("new")

    engine.cli("save", "-o", str(archive), *compose("config", "--images").split())
    compose("stop")
    engine.stop()
    done = run_ishmaeld("restore", "--force", str(backup), *engine.arguments)
    assert done.returncode == 0, done.stderr
    engine.source = release
    engine.start()
    assert engine.out("run", "--rm", "app", "cat", "/version") == "old"

    engine.cli("load", "-i", str(archive))
    compose("up", "-d")
    engine.wait_for(lambda: len(versions_that_ran()) > 2)
    assert versions_that_ran() == ["old", "new", "new"]


def test_a_restore_names_newer_data_and_holds_a_container_that_another_image_has_replaced(
    engine: Engine, tmp_path: Path
) -> None:
    backup = tmp_path / "backup"
    engine.start()
    engine.load_busybox()
    engine.cli("run", "-d", "--name=app", "--restart=always", *SLEEP)
    engine.cli("run", "-d", "--name=same", "-v", "/data", *SLEEP)
    old_id = engine.out("commit", "same", "old").partition(":")[2]
    volume = engine.json("/containers/same/json")["Mounts"][0]["Name"]
    assert engine.replay("backup", "--keys", str(backup)).returncode == 0
    install_cli_plugins(engine)
    engine.cli("commit", "app", "migrating")
    engine.cli("rm", "-f", "app", "same")
    engine.cli("rmi", "old")
    engine.cli("undo", "--forget", "same")
    engine.cli("undo", "--forget", "old")
    engine.wait_for(lambda: not (engine.data_root / "content/sha256" / old_id).exists())
    engine.cli("run", "--rm", "--name=app", "migrating", "true")
    engine.cli("run", "--rm", "--name=same", "-v", "new:/new", "busybox", "touch", "/new/precious")
    engine.cli("snapshot", "create", "--name=weekly", "new")
    engine.stop()

    refused = run_ishmaeld("restore", str(backup), *engine.arguments)
    assert (refused.returncode, "does not contain the snapshots new@weekly" in refused.stderr) == (1, True)
    said = run_ishmaeld("restore", "--force", str(backup), *engine.arguments).stdout
    assert re.findall(r"(\w+) stays stopped, because .* by (.*?)\.", said) == [("app", "its replacement")]
    assert f"only with `-v {volume}:/data`" in said
    assert "newer than the backup: new. Their files stay. To get one back, create it as you did at first" in said
    (folder,) = re.findall(r"The snapshot new@weekly .* stay in (.*)\.", said)
    engine.start()
    assert running(engine) == set()
    (advice,) = re.findall(r"lost their files: \S+/old:latest\. .* `docker (.*)`", said)
    engine.cli(*advice.split())
    assert "old" not in engine.out("images", "--format={{.Repository}}")
    assert list(Path(folder).rglob("precious"))
    engine.cli("volume", "create", "new")
    assert engine.out("run", "--rm", "-v", "new:/new", "busybox", "ls", "/new") == "precious"


def test_files_stay_on_their_disk_and_a_failed_move_changes_nothing(engine: Engine, tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    engine.start()
    engine.load_busybox()
    assert engine.replay("backup", str(backup)).returncode == 0
    engine.cli("run", "--name=late", "busybox", "touch", "/precious")
    layer = engine.data_root / "rootfs" / engine.json("/containers/late/json")["Id"]
    engine.stop()

    with bound_to_itself(layer):
        refused = run_ishmaeld("restore", "--force", str(backup), *engine.arguments)
    assert (refused.returncode, f"{layer} cannot be moved" in refused.stderr) == (1, True), refused.stderr
    assert (engine.data_root / "containers" / layer.name).exists()

    with bound_to_itself(layer.parent):
        done = run_ishmaeld("restore", "--force", str(backup), *engine.arguments)
    assert done.returncode == 0, done.stderr
    assert list(layer.parent.glob(f".before-restore-*/{layer.name}/upper/precious"))


@contextlib.contextmanager
def bound_to_itself(folder: Path) -> Iterator[None]:
    subprocess.run(["mount", "--bind", folder, folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", folder], check=True)
