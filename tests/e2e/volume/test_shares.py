"""On a network or FUSE file system, a restore overwrites nothing, and the other ways back work (snapshots.md)."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.commands.volumes import plugins, shell
from tests.support.engine import ROOT, Engine, run_ishmaeld
from tests.support.trees import describe_tree

__all__ = ["plugins"]

pytestmark = pytest.mark.slow
REFUSAL = "is on fuse, and a restore does not overwrite files on a network or FUSE file system"
OF_SHOP = [f"--label=com.docker.compose.{key}=shop" for key in ("project", "service", "config-hash")]


@pytest.fixture
def share(tmp_path: Path) -> Iterator[Path]:
    if shutil.which("bindfs") is None:
        pytest.skip("needs bindfs")
    (path := tmp_path / "share").mkdir()
    subprocess.run(["bindfs", path, path], check=True)
    (path / "config").mkdir()
    (path / "config/page").write_text("first")
    yield path
    subprocess.run(["umount", "--lazy", path], check=True)


def test_a_restore_on_a_share_changes_nothing_and_the_guide_brings_the_data_back(engine: Engine, share: Path) -> None:
    config = share / "config"
    engine.cli("create", "--name=wiki", "-v", f"{config}:/config", "busybox")
    engine.cli("snapshot", "create", "--name=tuesday", str(config))
    (config / "page").write_text("second")
    before = describe_tree(config), engine.json("/snapshots")
    assert REFUSAL in engine.cli("snapshot", "restore", f"{config}@tuesday", check=False).stderr
    assert (describe_tree(config), engine.json("/snapshots")) == before

    section = (ROOT / "docs/guides/snapshots.md").read_text().partition("## Data on a share")[2]
    shell(engine, share, re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[0])
    assert [(share / name / "page").read_text() for name in ("config", "config.before")] == ["first", "second"]


def test_the_dry_run_refuses_while_a_restore_on_a_share_is_unfinished(engine: Engine, tmp_path: Path) -> None:
    """Only an earlier version begins such a restore, so here the folder becomes a share afterwards."""
    if shutil.which("bindfs") is None:
        pytest.skip("needs bindfs")
    (config := tmp_path / "config").mkdir()
    (config / "page").write_text("first")
    engine.cli("create", "-v", f"{config}:/config", "busybox")
    engine.cli("snapshot", "create", "--name=monday", str(config))
    (config / "page").write_text("second")
    subprocess.run(["chattr", "+i", config / "page"], check=True)
    failure = engine.cli("snapshot", "restore", f"{config}@monday", check=False).stderr
    subprocess.run(["chattr", "-i", config / "page"], check=True)
    assert "is incomplete" in failure
    subprocess.run(["bindfs", "-o", "nonempty", config, config], check=True)
    try:
        refused = run_ishmaeld("dry-run", *engine.arguments)
        assert refused.returncode != 0 and f"The restore of {config} is unfinished" in refused.stderr
        assert (config / "page").read_text() == "second"
        engine.cli("snapshot", "rm", f"{config}@monday")
        assert run_ishmaeld("dry-run", *engine.arguments).returncode == 0
    finally:
        subprocess.run(["umount", "--lazy", config], check=True)


def test_a_project_is_imported_into_a_new_folder_on_a_share(engine: Engine, share: Path) -> None:
    engine.cli("create", *OF_SHOP, "--label=ishmael.snapshot=/config", "-v", f"{share}/config:/config", "busybox")
    shell(engine, share, "docker snapshot export --project shop > shop.tar")
    shell(engine, share, "docker snapshot import --project shop --folder ./config=./new < shop.tar")
    assert (share / "new/page").read_text() == "first"
