"""The data of a whole project as one archive, with the real Compose and restic."""

import gzip
import io
import json
import os
import random
import stat
import subprocess
import tarfile
from pathlib import Path

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.commands.volumes import data_of, plugins, refusal, shell
from tests.support.engine import Engine, running_engine
from tests.support.storage.deep_trees import inside, nest
from tests.support.trees import describe_tree

__all__ = ["plugins"]

COMPOSE = """
services:
  db:
    image: busybox
    stop_signal: SIGKILL
    command: sh -c 'while [ "$WRITES" ]; do for f in /config /data; do echo row >> $$f/rows; done; sleep 0.01; done; sleep 1000'
    volumes: [./config:/config, ./media:/media, data:/data]
    labels: {ishmael.snapshot: -/media}
volumes:
  data:
"""  # noqa: E501
OF_SHOP = [f"--label=com.docker.compose.{key}=shop" for key in ("project", "service", "config-hash")]


@pytest.mark.slow
def test_a_project_moves_to_a_second_engine_through_restic(engine: Engine, tmp_path: Path) -> None:
    old, new = tmp_path / "old", tmp_path / "new"
    (old / "config/static").mkdir(parents=True)
    new.mkdir()
    (old / "config/static/large").write_bytes(random.Random(0).randbytes(48 << 20))
    os.setxattr(old / "config/static/large", "trusted.note", b"kept")
    compose.install_plugin(engine)
    compose.Project(engine, old).write(compose=COMPOSE.replace("$WRITES", "yes"))("up", "-d")
    engine.wait_for((data_of(engine, "shop_data") / "rows").exists)

    backup = "docker snapshot export --project shop | restic backup --json --stdin --stdin-filename shop.tar"
    assert (
        f"not saved: {old}/media (left out by the label ishmael.snapshot)"
        in shell(engine, old, f"restic init && {backup}").stderr
    )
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


def test_an_import_writes_only_a_complete_archive_and_only_to_its_destination(engine: Engine, tmp_path: Path) -> None:
    config, target = tmp_path / "config", tmp_path / "target"
    labels = {f"com.docker.compose.{key}": "shop" for key in ("project", "service", "config-hash")}
    body = {"Image": "busybox", "Labels": labels}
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

    route = "/snapshots/import?project=shop&volume=data&folder="
    assert "volume data already exists" in refusal(engine, "POST", f"{route}{config}={target}", archive)
    engine.request("DELETE", "/containers/db")
    engine.request("DELETE", "/volumes/data")
    for path, content, message in (
        ("/snapshots/import?project=shop", archive, f"for each folder of the archive: {config}"),
        ("/snapshots/import?project=wiki", archive, "is of the project shop"),
        (f"{route}{config}={config}", archive, "is not empty"),
        (f"{route}{config}=/etc/ssl/new", archive, "system directory"),
        (f"{route}{config}={tmp_path}/no/parent", archive, f"{tmp_path}/no/parent: cannot create folder"),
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


def archive_of(trees: dict[str, object], *entries: tuple[str, bytes, int, dict[str, str]]) -> bytes:
    """Return an archive of the project `shop`. An entry has its name, type, mode and PAX headers."""
    index = json.dumps({"version": 1, "project": "shop", "images": {}, "trees": trees}).encode()
    with tarfile.open(fileobj=(archive := io.BytesIO()), mode="w") as tar:
        header = tarfile.TarInfo("project.json")
        header.size = len(index)
        tar.addfile(header, io.BytesIO(index))
        for name, *fields in (*entries, ("end", tarfile.REGTYPE, 0o644, {})):
            header = tarfile.TarInfo(name)
            header.type, header.mode, header.pax_headers = fields
            header.devmajor = 1
            tar.addfile(header)
    return archive.getvalue()


@pytest.mark.parametrize("key", ["folders/1", "volumes/disguised"])
def test_an_archive_plants_no_privileges_on_the_host(engine: Engine, tmp_path: Path, key: str) -> None:
    trees, target = {key: {"source": "/old"}}, tmp_path / "target"
    capability = {"SCHILY.xattr.security.capability": "\1\0\0\2" + "\2".ljust(16, "\0"), "SCHILY.xattr.user.a": "b"}
    entries = [
        (key, tarfile.DIRTYPE, 0o2775, {}),
        (f"{key}/sh", tarfile.REGTYPE, 0o6755, {}),
        (f"{key}/ping", tarfile.REGTYPE, 0o755, capability),
        *((f"{key}/{number}{'é' * 120}", tarfile.REGTYPE, 0o4755, {}) for number in range(200)),
    ]
    for kind in (tarfile.BLKTYPE, tarfile.CHRTYPE):
        archive = archive_of(trees, *entries, (f"{key}/disk", kind, 0o666, {}))
        message = refusal(engine, "POST", f"/snapshots/import?project=shop&folder=/old={target}", archive)
        assert f"{key}/disk is a device" in message
        assert (list(target.glob("*")), engine.json("/snapshots")) == ([], [])

    (tmp_path / "shop.tar").write_bytes(archive_of(trees, *entries))
    options = ("-i", str(tmp_path / "shop.tar"), "--project", "shop", "--folder", f"/old={target}")
    warnings = engine.cli("snapshot", "import", *options).stderr
    assert f"{key}/sh " in warnings and f"{key}/ping " in warnings and len(warnings.splitlines()) == 100
    assert [stat.S_IMODE(path.stat().st_mode) for path in (target, target / "sh")] == [0o2775, 0o755]
    assert [name for name in os.listxattr(target / "ping") if name != "security.selinux"] == ["user.a"]


def test_an_archive_creates_no_volume_for_another_project(engine: Engine, tmp_path: Path) -> None:
    route, foreign = "/snapshots/import?project=shop", {"com.docker.compose.project": "bank"}
    trees = {"volumes/bank_db": {"source": "bank_db", "labels": foreign}}
    archive = archive_of(trees, ("volumes/bank_db", tarfile.DIRTYPE, 0o755, {}))
    assert "volume bank_db has the label of another project" in refusal(engine, "POST", route, archive)
    assert engine.json("/volumes")["Volumes"] == []

    engine.post("/volumes/create", {"Name": "bank_db", "Labels": foreign | {"note": "kept"}})
    labels = {f"com.docker.compose.{key}": "shop" for key in ("project", "service", "config-hash")}
    body = {"Image": "busybox", "Labels": labels, "HostConfig": {"Binds": ["bank_db:/data"]}}
    engine.post("/containers/create?name=db", body)
    engine.cli("snapshot", "create", "--project", "shop", "--name", "one")
    archive = engine.request("GET", "/snapshots/export?project=shop&name=one")[1]
    engine.request("DELETE", "/containers/db")
    engine.request("DELETE", "/volumes/bank_db")
    (tmp_path / "shop.tar").write_bytes(archive)
    command = ("snapshot", "import", "--project", "shop", "-i", str(tmp_path / "shop.tar"))
    assert "to create them, add --volume bank_db" in engine.cli(*command, check=False).stderr
    assert "the archive has no volume bank" in engine.cli(*command, "--volume", "bank", check=False).stderr
    assert engine.json("/volumes")["Volumes"] == []
    engine.cli(*command, "--volume", "bank_db")
    assert engine.json("/volumes/bank_db")["Labels"] == {"note": "kept"}


@pytest.mark.long
def test_an_export_that_omits_a_file_fails_and_names_it(engine: Engine) -> None:
    engine.cli("volume", "create", "deep")
    with inside(data_of(engine, "deep")):
        nest(1, b"culprit")
        nest(2060, b"n" * 255)
        os.mkfifo("first")
        os.link("first", "second")  # Its entry has two paths of 515 KiB.
    engine.cli("snapshot", "create", "--name", "one", "deep")
    failed = engine.cli("snapshot", "export", "-o", os.devnull, "deep@one", check=False)
    assert failed.returncode == 1
    assert "The archive is incomplete" in failed.stderr
    assert "/culprit/" in failed.stderr


def test_an_anonymous_volume_is_saved_and_imported_with_warnings(engine: Engine, tmp_path: Path) -> None:
    engine.cli("create", "--name", "db", *OF_SHOP, "-v", "/var/lib/db", "-v", "shop_data:/data", "busybox")
    volumes = engine.out("volume", "ls", "-q")
    (warning,) = shell(engine, tmp_path, "docker snapshot export --project shop > shop.tar").stderr.splitlines()
    assert "(/var/lib/db of shop) is anonymous" in warning
    engine.cli("rm", "-v", "db")
    engine.cli("volume", "rm", "shop_data")
    (warning,) = shell(engine, tmp_path, "docker snapshot import --project shop < shop.tar").stderr.splitlines()
    assert "Compose will create an empty one instead" in warning
    assert engine.out("volume", "ls", "-q") == volumes


def test_a_snapshot_of_a_project_without_data_is_refused_with_the_reason(engine: Engine, tmp_path: Path) -> None:
    route = "/snapshots/create?project=shop"
    assert "`docker compose create`" in refusal(engine, "POST", route)
    engine.cli("create", "--name", "db", *OF_SHOP, "-v", f"{tmp_path}:/config:ro", "busybox")
    assert "the project shop has no data" in refusal(engine, "POST", route)
    assert "no folder that the label ishmael.snapshot names" in refusal(engine, "POST", "/snapshots/create?of=db")


def test_an_export_fails_if_a_folder_is_gone_or_exchanged(engine: Engine, tmp_path: Path) -> None:
    route, folder = "/snapshots/create?project=shop", tmp_path / "my db"
    engine.cli("run", "-d", "--name", "db", *OF_SHOP, "-v", f"{folder}:/data", "busybox", "sleep", "1000")
    assert engine.out("snapshot", "create", "--project", "shop", "--name", "one") == f"{folder}@one"
    folder.rename(tmp_path / "away")
    assert f"the folder {folder} of db is gone" in refusal(engine, "POST", route)
    folder.mkdir()
    assert "is no longer the one that the container was started with" in refusal(engine, "POST", route)
    (tmp_path / "away").rename(folder)
    engine.cli("snapshot", "create", "--project", "shop")


def test_the_archive_of_a_project_is_not_imported_as_one_volume(engine: Engine) -> None:
    engine.cli("create", "--name", "db", *OF_SHOP, "-v", "data:/data", "busybox")
    (data_of(engine, "data") / "project.json").write_text("{}")
    engine.cli("snapshot", "create", "--project", "shop", "--name", "one")
    archive, route = engine.request("GET", "/snapshots/export?project=shop&name=one")[1], "/snapshots/copy@one/import"
    for content in (archive, gzip.compress(archive)):
        assert "--project" in refusal(engine, "POST", route, content)
    own = subprocess.check_output(["tar", "-cC", data_of(engine, "data"), "project.json"])
    assert engine.request("POST", route, own)[0] == 201


def test_a_single_file_is_exported_and_imported(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("rows")
    os.chown(tmp_path / "file", 33, 44)
    engine.cli("create", "--name", "db", *OF_SHOP, "-v", f"{tmp_path}/file:/file", "busybox")
    engine.cli("snapshot", "export", "--project", "shop", "-o", str(tmp_path / "shop.tar"))
    command = ("snapshot", "import", "--project", "shop", "-i", str(tmp_path / "shop.tar"), "--folder")
    assert "is not empty" in engine.cli(*command, f"{tmp_path}/file", check=False).stderr
    assert "system file" in engine.cli(*command, f"{tmp_path}/file=/etc/ld.so.forged", check=False).stderr
    engine.cli(*command, f"{tmp_path}/file={tmp_path}/copy")
    assert ((tmp_path / "copy").read_text(), (tmp_path / "copy").stat().st_uid) == ("rows", 33)


def test_an_export_has_a_volume_that_is_large_or_left_out_or_that_others_use(tmp_path: Path) -> None:
    with running_engine("--folder-snapshot-limit=1MB") as engine:
        install_cli_plugins(engine)
        mounts = ("-v", "db:/db", "-v", "uploads:/uploads", "-v", "keys:/keys:ro", "--label=ishmael.snapshot=-/uploads")
        engine.cli("run", *OF_SHOP, *mounts, "busybox", "sh", "-c", "head -c 2000000 /dev/urandom >/db/rows")
        engine.cli("run", "-d", "--init", "-v", "db:/db", "busybox", "sleep", "1000")
        engine.cli("snapshot", "export", "--project", "shop", "-o", str(tmp_path / "shop.tar"))
    with tarfile.open(tmp_path / "shop.tar") as archive:
        assert archive.getmember("volumes/db/rows").size == 2_000_000
        assert {"volumes/uploads", "volumes/keys"} <= set(archive.getnames())
