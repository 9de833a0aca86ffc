"""The scripts that dpkg runs, with their folders moved into a temporary one."""

import re
import subprocess
from pathlib import Path

import pytest

from engine.cli.migration import units
from tests.support.engine import ROOT


def run_script(root: Path, name: str, *arguments: str) -> str:
    script = re.sub(r"/(usr/lib|var/lib|etc|run)/", rf"{root}\g<0>", (ROOT / "deploy/debian" / name).read_text())
    return subprocess.check_output(["sh", "-c", script, name, *arguments], text=True)


@pytest.mark.parametrize(
    ("former", "is_present", "step"),
    [("", False, "installed"), ("", True, "installed"), ("1", False, "installed"), ("1", True, "upgraded")],
    ids=["new", "repeated", "after-a-removal", "upgrade"],
)
def test_only_a_present_engine_is_upgraded(tmp_path: Path, former: str, is_present: bool, step: str) -> None:
    (home := tmp_path / "usr/lib/ishmael").mkdir(parents=True)
    (home / "lifecycle").symlink_to("/bin/echo")
    if is_present:
        (home / "current").symlink_to(home)
    assert run_script(tmp_path, "postinst", "configure", former).split() == ["activate", step]


@pytest.mark.core
@pytest.mark.parametrize("reason", ["", "remapped", "link", "migrated", "configured", "in-the-unit", "foreign"])
def test_a_purge_keeps_the_data_and_offers_to_delete_only_what_is_the_engines(tmp_path: Path, reason: str) -> None:
    data, config = tmp_path / "var/lib/ishmael", tmp_path / "etc/ishmael"
    files = {
        data / "volumes/table": "rows",
        data / {"remapped": "100000.100000/events.db", "foreign": "other"}.get(reason, "events.db"): "",
        config / "daemon.json": '{"data-root": "/srv/disk"}' if reason == "configured" else "{}",
        (drop_ins := tmp_path / "etc/systemd/system/ishmael.service.d") / "disks.conf": "RequiresMountsFor=/srv",
    }
    if reason == "migrated":
        files[data / "migration.json"] = ""
    elif reason == "in-the-unit":
        files[drop_ins / "own.conf"] = "ExecStart=ishmaeld --data-root /srv/disk"
    for path, text in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    if reason == "link":
        data.symlink_to(data.rename(tmp_path / "disk"))
    output = run_script(tmp_path, "postrm", "purge")
    assert {path: path.read_text() for path in files} == files
    assert str(data) in output
    assert str(config) in output
    assert str(drop_ins) in output
    assert ("/srv/disk" in output) == (reason in ("configured", "in-the-unit"))
    assert ("rm -rf" in output) == (reason in ("", "remapped"))


@pytest.mark.parametrize("has_docker", [True, False])
def test_a_removal_does_not_let_docker_start_on_its_old_data(has_docker: bool) -> None:
    script = f"""set -e
        for folder in /run /etc /var/lib; do mount -t tmpfs none $folder; done
        mkdir -p /run/bin /run/systemd/system /var/lib/ishmael /etc/ishmael /etc/systemd/system/ishmael.socket.d
        for program in mkdir grep rm rmdir mv realpath; do ln -s /bin/$program /run/bin; done
        for program in getent {"dockerd" if has_docker else ""}; do ln -s /bin/true /run/bin/$program; done
        printf '#!/bin/sh\\necho "$@" >>/run/calls' >/run/bin/systemctl; chmod +x /run/bin/systemctl
        cd /etc/systemd/system; echo "$1" >docker.service
        touch /var/lib/ishmael/migration.json /etc/ishmael/daemon.json
        touch ishmael.socket.d/beside-docker.conf.before-ishmael
        PATH=/run/bin /bin/sh "$0/lifecycle" removing /run/home >&2
        PATH=/run/bin /bin/sh "$0/debian/postrm" purge >&2
        find /etc -type f -printf '%f\\n'
        PATH=/run/bin /bin/sh "$0/lifecycle" installed >&2
        find /etc -name beside-docker.conf; grep enable /run/calls"""
    command = ["unshare", "--mount", "--net", "sh", "-c", script, ROOT / "deploy", units._STAND_INS["docker.service"]]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    *files, last_call = done.stdout.splitlines()
    assert sorted(files) == (
        ["beside-docker.conf.before-ishmael", "daemon.json", "docker.service"] if has_docker else ["daemon.json"]
    )
    assert last_call == "--quiet enable ishmael.socket ishmael.service"
    assert ("install Ishmael again and run `ishmaeld migrate-back`" in done.stderr) == has_docker
