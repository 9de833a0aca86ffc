"""Neither release of an upgrade can redirect a bind mount with a symbolic link."""

import json
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.upgrade.one_service import end_up, label_options, up, upgrading
from tests.support.upgrade.site import Deploy, service, shell

pytestmark = [pytest.mark.root, pytest.mark.slow]


def redirect_to(folder: Path) -> str:
    folder.mkdir()
    return f"mv /data/media /data/m2; ln -s {folder} /data/media"


def test_a_rollback_does_not_mount_what_the_new_release_has_linked(deploy: Deploy, tmp_path: Path) -> None:
    app = service(volumes=["./data:/data", "./data/media:/media"], labels={"ishmael.snapshot": "-/data,-/media"})
    app["command"] = shell("touch /media/written /dev/ready; exec sleep 1000")
    site = deploy({"app": app})
    site.app |= {"command": shell(f"{redirect_to(tmp_path / 'private')}; exit 1"), "restart": "no"}
    with site.upgrading(None) as process:
        pass
    assert process.returncode != 0
    assert f"{tmp_path}/data/media is now a link to {tmp_path}/private" in site.output
    assert not (tmp_path / "private/written").exists()


def test_a_new_container_does_not_mount_what_the_old_release_has_linked(engine: Engine, tmp_path: Path) -> None:
    binds = (f"--volume={tmp_path}/data:/data", f"--volume={tmp_path}/data/media:/media")
    arguments = (*binds, "--stop-signal=KILL", "busybox", "sleep", "1000")
    up(engine, "web", *arguments)
    with upgrading(engine, "web") as headers:
        (tmp_path / "data/media").rmdir()
        (tmp_path / "data/media").symlink_to(tmp_path)
        (tmp_path / "config.json").write_text(json.dumps({"HttpHeaders": headers}))
        engine.cli("--config", str(tmp_path), "rm", "web")
        run = ("run", "--detach", "--name=web", *label_options("web"), *arguments)
        assert "/data/media is now a link to" in engine.cli("--config", str(tmp_path), *run, check=False).stderr
        end_up(engine, "web", headers, 1)
