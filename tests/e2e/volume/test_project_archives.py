"""The data of a whole project as one archive, with the real Compose and restic."""

from __future__ import annotations

import io
import json
import os
import random
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.e2e.volume.test_snapshots import data_of, plugins, refusal
from tests.support.audit import TRASH, settled_without_leaks
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import COMMAND_S, Engine, running_engine, tool
from tests.support.trees import describe_tree

__all__ = ["plugins"]

COMPOSE = """
services:
  db:
    image: busybox
    stop_signal: SIGKILL
    command: sh -c 'while [ "$WRITES" ]; do for f in /config /data; do echo row >> $$f/rows; done; sleep 0.01; done; sleep 1000'
    volumes: [./config:/config, ./media:/media, data:/data]
    labels: {ishmael.snapshot: /config}
volumes:
  data:
"""  # noqa: E501
OF_SHOP = [f"--label=com.docker.compose.{key}=shop" for key in ("project", "service", "config-hash")]


def shell(engine: Engine, folder: Path, command: str) -> subprocess.CompletedProcess[str]:
    script = f'docker() {{ {tool("docker")} "$@"; }}; restic() {{ {tool("restic")} --no-cache "$@"; }}; {command}'
    environment = {**engine.environment, "RESTIC_REPOSITORY": f"{folder.parent}/backups", "RESTIC_PASSWORD": "test"}
    words = ["bash", "-o", "pipefail", "-c", script]
    done = subprocess.run(words, env=environment, cwd=folder, capture_output=True, text=True, timeout=COMMAND_S)
    assert done.returncode == 0, done.stderr
    return done


@pytest.mark.slow
def test_a_project_moves_to_a_second_engine_through_restic(engine: Engine, tmp_path: Path) -> None:
    """WIN-46."""
    old, new = tmp_path / "old", tmp_path / "new"
    (old / "config/static").mkdir(parents=True)
    new.mkdir()
    (old / "config/static/large").write_bytes(random.Random(0).randbytes(48 << 20))
    os.setxattr(old / "config/static/large", "trusted.note", b"kept")
    compose.install_plugin(engine)
    compose.Project(engine, old).write(compose=COMPOSE.replace("$WRITES", "yes"))("up", "-d")
    engine.wait_for((data_of(engine, "shop_data") / "rows").exists)

    backup = "docker snapshot export --project shop | restic backup --json --stdin --stdin-filename shop.tar"
    assert f"{old}/media is left out" in shell(engine, old, f"restic init && {backup}").stderr
    committed = (data_of(engine, "shop_data") / "rows").read_text().count("row")
    summary = json.loads(shell(engine, old, backup).stdout.splitlines()[-1])
    assert summary["data_added"] < 24 << 20, "restic's chunks have up to 8 MiB, and both ends of the archive change"
    assert engine.json("/snapshots") == []

    with running_engine() as second:
        compose.install_plugin(second)
        install_cli_plugins(second)
        restore = f"restic dump latest shop.tar | docker snapshot import --project shop --folder {old}/config=config"
        assert f"The service db ran {engine.json('/images/busybox/json')['Id']}" in shell(second, new, restore).stdout
        project = compose.Project(second, new).write(compose=COMPOSE.replace("$WRITES", ""))
        assert "already exists" not in project.run("up", "-d").stderr
        in_folder, in_volume = (project("exec", "db", "cat", f"/{d}/rows").count("row") for d in ("config", "data"))
        assert in_volume >= committed and in_folder - in_volume in (0, 1)
        assert describe_tree(new / "config/static") == describe_tree(old / "config/static")
        project("down")


def test_an_import_writes_only_a_whole_archive_and_only_where_it_is_told(engine: Engine, tmp_path: Path) -> None:
    """WIN-46."""
    config, target = tmp_path / "config", tmp_path / "target"
    labels = {f"com.docker.compose.{key}": "shop" for key in ("project", "service", "config-hash")}
    body = {"Image": "busybox", "Labels": labels | {"ishmael.snapshot": "/config"}}
    config.mkdir()
    (config / "page").write_text("text")
    engine.post("/containers/create?name=db", body | {"HostConfig": {"Binds": [f"{config}:/config", "data:/data"]}})
    assert engine.out("snapshot", "create", "--project", "shop", "--name", "one").split() == [
        f"{config}@one",
        "data@one",
    ]
    archive = engine.request("GET", "/snapshots/export?project=shop&name=one")[1]
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        assert tar.getnames() == ["project.json", "folders/1", "folders/1/page", "volumes/data", "end"]
        without_end = archive[: tar.getmember("end").offset]

    route = "/snapshots/import?project=shop&folder="
    assert "volume data already exists" in refusal(engine, "POST", f"{route}{config}={target}", archive)
    engine.request("DELETE", "/containers/db")
    engine.request("DELETE", "/volumes/data")
    for path, content, message in (
        ("/snapshots/import?project=shop", archive, f"for each folder of the archive: {config}"),
        ("/snapshots/import?project=wiki", archive, "is of the project shop"),
        (f"{route}{config}={config}", archive, "is not empty"),
        (f"{route}{config}=/etc/new", archive, "system directory"),
        (f"{route}{config}={target}", without_end, "cut off"),
        (f"{route}{config}={target}", b"junk" * 1000, "not an uncompressed archive of a project"),
        (f"{route}{config}={target}", archive.replace(b'"source": "data"', b'"source": "../x"'), "invalid name"),
    ):
        assert message in refusal(engine, "POST", path, content)
    assert (engine.json("/volumes")["Volumes"], list(target.iterdir())) == ([], [])
    assert engine.request("POST", f"{route}{config}=", archive)[0] == 201
    assert [volume["Name"] for volume in engine.json("/volumes")["Volumes"]] == ["data"]

    engine.request("DELETE", "/snapshots/data@one")
    assert "no such snapshot: data@one" in refusal(engine, "GET", "/snapshots/export?project=shop&name=one")
    settled_without_leaks(engine, besides=TRASH)


def test_a_backup_warns_of_a_volume_that_compose_would_not_find_again(engine: Engine) -> None:
    engine.cli("create", "--name", "db", *OF_SHOP, "-v", "/var/lib/db", "-v", "data:/data", "busybox")
    (warning,) = engine.cli("snapshot", "create", "--project", "shop").stderr.splitlines()
    assert "(/var/lib/db in db) is anonymous" in warning


def test_a_project_without_data_to_save_is_told_why(engine: Engine, tmp_path: Path) -> None:
    route = "/snapshots/create?project=shop"
    assert "`docker compose create`" in refusal(engine, "POST", route)
    engine.cli("create", "--name", "db", *OF_SHOP, "-v", f"{tmp_path}:/config", "busybox")
    for path in (route, "/snapshots/create?of=db"):
        assert "no volume, and no folder that the label ishmael.snapshot names" in refusal(engine, "POST", path)
