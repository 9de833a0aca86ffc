"""The guide "Back up projects and containers", with the command of its unit in deploy/."""

import os
import shutil
from pathlib import Path

import pytest

from tests.support.commands.wiki_guides import GOOD, as_script, install_clients, publish
from tests.support.engine import running_engine
from tests.support.guides import Guide
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry, tool

pytestmark = [pytest.mark.root, pytest.mark.slow]
PORT = 5000


def test_a_backup_brings_a_project_back_after_its_tag_has_moved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{Path(tool('restic')).parent}")
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setenv("OPTIONS", "")
    replace = {
        "systemctl start ishmael-backup.service": as_script("ishmael-backup.service"),
        "sftp:backup@example.com:server": tmp_path / "repository",
        "registry.example.com": f"127.0.0.1:{PORT}",
        "/etc/restic": tmp_path / "restic",
        "/srv/wiki": tmp_path / "wiki",
    }
    with Guide("guides/project-backups.md", tmp_path, replace) as guide:
        with running_engine() as old, standing_in(old.name), running_registry(tmp_path / "hub", port=PORT) as registry:
            install_clients(old)
            publish(registry, "1.0", f"[ -e /config/pages ] || echo A whale > /media/logo; {GOOD}")
            for sections in (
                ("Set up restic", "Make a backup", "Delete old backups"),
                ("Back up every night", "Get one file back", "Try a restore"),
            ):
                guide.run(old, *sections)
            image_id = old.json("/containers/wiki-wiki-1/json")["Image"]
            publish(registry, "2.0", "exit 1")
        shutil.move(tmp_path / "wiki", tmp_path / "lost")
        (tmp_path / "wiki").mkdir()
        with running_engine() as new, standing_in(new.name), running_registry(tmp_path / "hub", port=PORT):
            install_clients(new)
            guide.run(new)
            assert new.json("/containers/wiki-wiki-1/json")["Image"] == image_id
            assert new.json(f"/images/{image_id}/json")["Identity"]["Pull"]
