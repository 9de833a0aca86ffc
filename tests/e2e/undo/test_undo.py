"""What users get back with `docker undo`, with the real CLI and Compose."""

import json
import os
import shutil
import socket
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.support.audit import TRASH, settled_without_leaks
from tests.support.clients.compose import install_plugin
from tests.support.engine import Engine
from tests.support.guides import Guide
from tests.support.images import image_of, layer_of
from tests.support.layouts import entries
from tests.support.network.neighbour_host import standing_in

pytestmark = [pytest.mark.root, pytest.mark.core]


def create(engine: Engine, name: str, *command: str, labels: dict[str, str] | None = None, **host: Any) -> str:
    body = {"Image": "busybox", "Cmd": command or ("sleep", "1000"), "Env": ["PASSWORD=hunter2"], "Labels": labels}
    return str(engine.post(f"/containers/create?name={name}", {**body, "HostConfig": host})["Id"])


def remove(engine: Engine, command: str, *paths: str) -> None:
    """Remove objects as one command, which a client's address tells from others of this process."""
    for path in paths:
        status, answer = engine.request("DELETE", path, **{"X-Forwarded-For": command})
        assert status < 300, answer


def refusal(engine: Engine, query: str = "") -> str:
    """Return why an undo is refused, after checking that it has changed nothing."""
    paths = ("/containers/json?all=1&filters=" + quote('{"status":["created","exited"]}'), "/volumes", "/networks")
    before = [engine.request("GET", path)[1].count(b'"Name') for path in (*paths, "/undo")]
    status, answer = engine.request("POST", f"/undo/restore{query}")
    assert status in (404, 409), answer
    assert [engine.request("GET", path)[1].count(b'"Name') for path in (*paths, "/undo")] == before
    return str(json.loads(answer)["message"])


def prune(engine: Engine, kind: str, **filters: str) -> Any:
    encoded = quote(json.dumps({name.replace("_", "-"): [value] for name, value in filters.items()}))
    return engine.post(f"/{kind}/prune?filters={encoded}")


@pytest.mark.slow
def test_the_guide(engine: Engine, tmp_path: Path) -> None:
    """A project comes back with its data, and Compose recreates nothing."""
    install_plugin(engine)
    with Guide("guides/undo.md", tmp_path) as guide:
        output = guide.run(engine)
    assert "Recreat" not in output


def test_a_dry_run_warns_that_the_owner_of_a_namespace_does_not_run(engine: Engine) -> None:
    create(engine, "owner")
    create(engine, "sidecar", NetworkMode="container:owner")
    engine.cli("start", "owner", "sidecar")
    remove(engine, "::1", "/containers/sidecar?force=1")
    assert engine.post("/undo/restore?dry-run=1")["Warnings"] == []
    engine.cli("kill", "owner")
    assert engine.post("/undo/restore?dry-run=1")["Warnings"] == [
        "container sidecar cannot start: it shares the network namespace of owner, which is not running"
    ]


@pytest.mark.slow
def test_a_removed_container_is_restored_unchanged(engine: Engine) -> None:
    """With its id, environment, files, output, volumes, address and port, also after a restart."""
    engine.post("/networks/create", {"Name": "front"})
    script = "echo $PASSWORD | tee -a /file /data/file >> /anonymous/file; echo $PASSWORD; exec sleep 1000"
    ports = {"80/tcp": [{"HostPort": "8080"}]}
    binds = ["data:/data", "/anonymous"]
    web = create(engine, "web", "sh", "-c", script, Binds=binds, NetworkMode="front", PortBindings=ports)
    engine.post("/containers/web/start")
    engine.wait_for(lambda: b"hunter2" in engine.request("GET", "/containers/web/logs?stdout=1")[1])
    before = engine.json("/containers/web/json")
    remove(engine, "1.1", "/containers/web?force=1&v=1", "/networks/front", "/volumes/data")
    assert engine.request("GET", f"/containers/{web}/json")[0] == 404
    assert not entries(engine.data_root, "volumes")
    engine.restart()
    assert engine.json("/drift") == []
    assert "`docker undo data` restores what root" in " ".join(engine.replay("why", "data").stdout.split())
    assert engine.json("/system/df")["UndoUsage"]["TotalCount"] == 4
    assert "docker undo --forget --all" in dict(engine.json("/info")["DriverStatus"])["Kept for undo"]

    assert engine.post("/undo/restore")["Errors"] == []

    after = engine.json("/containers/web/json")
    for key in ("Id", "Created", "Config", "HostConfig", "Mounts"):
        assert after[key] == before[key]
    assert after["State"]["Running"]
    assert "undid its removal and started it" in " ".join(engine.replay("why", "web").stdout.split())
    for key in ("NetworkID", "IPAddress"):
        assert after["NetworkSettings"]["Networks"]["front"][key] == before["NetworkSettings"]["Networks"]["front"][key]
    engine.wait_for(lambda: engine.request("GET", "/containers/web/logs?stdout=1")[1].count(b"hunter2") == 2)
    files = ("/file", "/data/file", "/anonymous/file")
    engine.wait_for(lambda: engine.out("exec", "web", "cat", *files).split() == ["hunter2"] * 6)
    assert engine.json("/undo") == []
    settled_without_leaks(engine, besides=TRASH)
    assert engine.replay("verify").returncode == 0
    assert web in engine.replay("sql", "SELECT id FROM containers WHERE removed_at IS NULL", "--json").stdout


@pytest.mark.slow
def test_a_network_gets_another_subnet_if_its_automatic_one_was_taken(engine: Engine) -> None:
    engine.post("/networks/create", {"Name": "front"})
    create(engine, "web", NetworkMode="front")
    engine.post("/containers/web/start")
    ipam = engine.json("/networks/front")["IPAM"]
    remove(engine, "1.1", "/containers/web?force=1", "/networks/front")
    engine.cli("network", "create", "other")
    assert engine.json("/networks/other")["IPAM"]["Config"] == ipam["Config"]
    answer = json.loads(engine.out("undo", "front", "--dry-run", "--json"))
    assert answer["Warnings"]
    answer = engine.post("/undo/restore")
    taken, pool = (engine.json(f"/networks/{name}")["IPAM"]["Config"][0] for name in ("other", "front"))
    assert answer["Warnings"] == [f"network front gets {pool['Subnet']}, because {taken['Subnet']} is in use"]
    assert f"default via {pool['Gateway']}" in engine.out("exec", "web", "ip", "route")


def test_undo_names_conflicting_objects_and_changes_nothing(engine: Engine) -> None:
    ports = {"80/tcp": [{"HostPort": "8080"}]}
    subnet = {"Config": [{"Subnet": "10.77.0.0/24"}]}
    engine.post("/networks/create", {"Name": "front", "IPAM": subnet})
    create(engine, "web", Binds=["data:/data"], NetworkMode="front", PortBindings=ports)
    engine.post("/containers/web/start")
    remove(engine, "1.1", "/containers/web?force=1", "/networks/front", "/volumes/data")
    removal = "?name=" + engine.json("/undo")[0]["ID"][:12]

    engine.post("/networks/create", {"Name": "other", "IPAM": subnet})
    assert refusal(engine) == "the subnet 10.77.0.0/24 of network front is in use by network other"
    remove(engine, "2.2", "/networks/other")
    create(engine, "web", PortBindings=ports)
    assert "the name of container web is in use" in refusal(engine, removal)
    engine.post("/containers/web/rename?name=new")
    engine.post("/containers/new/start")
    assert "0.0.0.0:8080 failed: port is already allocated" in refusal(engine, removal)
    engine.post("/containers/new/kill")

    restored = engine.post("/undo/restore?name=web&as=old")
    assert sorted(item["Name"] for item in restored["Objects"]) == ["data", "front", "old"]
    assert engine.json("/containers/old/json")["State"]["Running"]


@pytest.mark.parametrize("address", ["127.0.0.1", "0.0.0.0"])
def test_a_host_program_conflicts_with_a_port_only_on_the_same_address(engine: Engine, address: str) -> None:
    create(engine, "web", PortBindings={"80/tcp": [{"HostIp": address, "HostPort": "8080"}]})
    engine.post("/containers/web/start")
    remove(engine, "1.1", "/containers/web?force=1")
    with standing_in(engine.name), socket.create_server(("::", 8080), family=socket.AF_INET6, dualstack_ipv6=True):
        assert "container web could not run: port 8080/tcp is in use by " in refusal(engine)
    with standing_in(engine.name), socket.create_server(("::", 8080), family=socket.AF_INET6):
        assert engine.post("/undo/restore")["Errors"] == []


def test_a_successor_is_replaced_although_it_has_the_port(engine: Engine) -> None:
    ports = {"80/tcp": [{"HostPort": "8080"}]}
    old = create(engine, "web", PortBindings=ports)
    engine.post("/containers/web/start")
    remove(engine, "1.1", "/containers/web?force=1")
    engine.cli("run", "-d", "--name", "web", "--stop-timeout", "0", "-p", "8080:80", "busybox", "sleep", "1000")
    assert engine.post("/undo/restore?replace=1")["Errors"] == []
    assert [row["Id"] for row in engine.json("/containers/json")] == [old]


@pytest.mark.parametrize("kind", ["volume", "folder"])
def test_a_container_is_not_started_on_data_that_a_newer_one_runs_on(engine: Engine, tmp_path: Path, kind: str) -> None:
    source = "data" if kind == "volume" else tmp_path
    binds = [f"{source}:/data"]
    for name, mounts in (("db", binds), ("backup", binds), ("agent", ["/dev/null:/socket"])):
        create(engine, name, Binds=mounts)
        engine.post(f"/containers/{name}/start")
    remove(engine, "1.1", "/containers/db?force=1")
    assert engine.post("/undo/restore?dry-run=1")["Warnings"] == []  # It has run beside `backup`.
    remove(engine, "1.1", "/containers/agent?force=1")
    create(engine, "db2", Binds=[*binds, "/dev/null:/socket"])
    engine.post("/containers/db2/start")

    undone = engine.cli("undo")
    assert f"container db is not started, because the newer container db2 runs on {kind} {source}" in undone.stderr
    states = {row["Names"][0]: row["State"] for row in engine.json("/containers/json?all=1")}
    assert states == {"/db": "exited", "/db2": "running", "/backup": "running", "/agent": "running"}


def test_a_container_is_not_started_beside_a_replacement_that_was_created_before_its_removal(engine: Engine) -> None:
    """That is the order of Compose."""
    for name in ("db", "next"):
        create(engine, name, Binds=["data:/data"])
    engine.post("/containers/db/start")
    remove(engine, "1.1", "/containers/db?force=1")
    engine.post("/containers/next/start")

    assert "container old is not started" in engine.cli("undo", "db", "--as", "old").stderr
    assert engine.cli("ps", "--format", "{{.Names}}").stdout.split() == ["next"]


def test_a_container_is_not_started_beside_an_earlier_one_that_is_back_in_its_place(engine: Engine) -> None:
    """As after a rollback."""
    labels = {f"com.docker.compose.{key}": "1" for key in ("project", "service", "container-number", "config-hash")}
    for name in ("first", "second"):
        create(engine, name, labels=labels, Binds=["data:/data"])
    engine.cli("start", "first")
    engine.cli("kill", "first")
    engine.cli("start", "second")
    remove(engine, "1.1", "/containers/second?force=1")
    engine.cli("start", "first")

    assert "container second is not started" in engine.cli("undo", "second").stderr
    assert engine.cli("ps", "--format", "{{.Names}}").stdout.split() == ["first"]


@pytest.mark.parametrize("is_stopped_first", [False, True])
def test_a_restart_policy_does_not_start_what_undo_has_left_stopped(engine: Engine, is_stopped_first: bool) -> None:
    def running_after_a_restart() -> list[str]:
        engine.restart()
        return sorted(engine.cli("ps", "--format", "{{.Names}}").stdout.split())

    for name in ("old", "new"):
        create(engine, name, Binds=["data:/data"], RestartPolicy={"Name": "always"})
    engine.cli("start", "old")
    if is_stopped_first:
        engine.cli("kill", "old")
    remove(engine, "1.1", "/containers/old?force=1")
    engine.cli("start", "new")
    undone = engine.cli("undo")
    assert running_after_a_restart() == ["new"]
    assert "container old is not started" in undone.stderr

    engine.cli("start", "old")
    engine.cli("kill", "old")
    assert running_after_a_restart() == ["new", "old"]


def test_an_ambiguous_name_needs_a_type(engine: Engine) -> None:
    for name in ("cloud", "db"):
        create(engine, name, labels={"com.docker.compose.project": "cloud", "com.docker.compose.config-hash": "1"})
    remove(engine, "1.1", "/containers/cloud", "/containers/db")
    assert "add `--type container` or `--type project`" in engine.cli("undo", "cloud", check=False).stderr
    assert "2 containers" in engine.out("undo", "cloud", "--type", "project")


def test_an_empty_volume_is_restored_with_a_hint_at_its_predecessor(engine: Engine) -> None:
    orders = Path(engine.post("/volumes/create", {"Name": "data"})["Mountpoint"], "orders")
    orders.write_text("all orders")
    remove(engine, "1.1", "/volumes/data")
    engine.post("/volumes/create", {"Name": "data"})
    remove(engine, "2.2", "/volumes/data")
    hint = engine.cli("undo").stderr.split("`")[1]
    engine.cli(*hint.split()[1:])
    assert orders.read_text() == "all orders"


def test_undo_reports_another_volume_with_the_same_name(engine: Engine) -> None:
    create(engine, "db", Binds=["data:/data"])
    remove(engine, "1.1", "/containers/db", "/volumes/data")
    assert engine.post("/undo/restore?name=db&dry-run=1")["Warnings"] == []
    engine.post("/volumes/create", {"Name": "data"})
    assert engine.post("/undo/restore?name=db")["Warnings"] == [
        "container db gets a volume data that was created after its removal, not its former data"
    ]


def test_forgetting_erases_files_and_keys(engine: Engine) -> None:
    """The key of a removed container stays only while the container can be restored."""

    def has_key() -> bool:
        with closing(sqlite3.connect(f"file:{engine.data_root}/keys.db?mode=ro", uri=True)) as keys:
            return bool(keys.execute("SELECT 1 FROM keys WHERE owner=?", [f"container:{web}"]).fetchall())

    web = create(engine, "web", Binds=["data:/data"])
    engine.post("/containers/web/start")
    remove(engine, "1.1", "/containers/web?force=1", "/volumes/data")
    assert has_key()
    engine.post("/undo/forget")
    assert not has_key()
    assert [
        path for name in ("rootfs", "containers", "kept", "trash") for path in entries(engine.data_root, name)
    ] == []
    assert refusal(engine) == "there is nothing to restore that root has removed"


def test_undo_explains_why_an_object_was_not_kept(engine: Engine) -> None:
    engine.post("/volumes/create", {"Name": "data"})
    remove(engine, "1.1", "/volumes/data")
    create(engine, "job", AutoRemove=True)
    remove(engine, "2.2", "/containers/job")
    create(engine, "pod", labels={"io.kubernetes.pod.uid": "1"})
    remove(engine, "3.3", "/containers/pod")
    assert refusal(engine) == (
        "container job cannot be restored: containers with --rm are not kept; `docker undo --list` shows what is kept"
    )
    shutil.rmtree(entries(engine.data_root, "kept")[0])
    assert refusal(engine, "?name=data") == "the files of volume data are gone"
    assert len(engine.post("/drift/repair")) == 1
    assert engine.json("/undo")[-1]["Objects"][0]["NotKept"] == "its files were deleted"


@pytest.mark.slow
def test_undo_does_not_skip_a_last_removal_that_was_not_kept(engine: Engine, tmp_path: Path) -> None:
    create(engine, "pod", labels={"io.kubernetes.pod.uid": "1"})
    engine.post("/volumes/create", {"Name": "data"})
    engine.cli("snapshot", "create", "--name", "old", "data")
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\n")
    install_plugin(engine)
    engine.cli("build", "--output", "type=cacheonly", str(tmp_path))
    for command, name in (
        ("rm pod", "container pod"),
        ("snapshot rm data@old", "snapshot data@old"),
        ("builder prune -af", "cache of builds"),
    ):
        engine.cli("rm", create(engine, "unrelated"))
        engine.cli(*command.split())
        assert refusal(engine).startswith(f"{name} cannot be restored")


def test_a_dry_run_lists_exactly_the_objects_that_the_prune_removes(engine: Engine) -> None:
    """And a protected object stays, while an image's label protects nothing."""
    keep = {"ishmael.keep": "true"}
    create(engine, "vault", labels=keep)
    engine.post("/volumes/create", {"Name": "safe", "Labels": keep})
    create(engine, "job", Binds=["/anonymous"])
    image = engine.post("/commit?container=vault&repo=child")["Id"]
    engine.post("/containers/create?name=heir", {"Image": image})
    engine.post("/networks/create", {"Name": "front"})
    engine.request("POST", "/images/load", image_of(layer_of({"a": b"a" * 1000})).docker_archive("spare:1"))
    assert engine.request("DELETE", "/containers/vault?force=1")[0] == 403
    assert engine.request("DELETE", "/volumes/safe?force=1")[0] == 403

    for kind, filters in (
        ("containers", {}), ("networks", {}), ("volumes", {"all": "1"}), ("images", {"dangling": "0"}), ("build", {}),
    ):  # fmt: skip
        listed = prune(engine, kind, dry_run="true", **filters)
        assert prune(engine, kind, **filters) == listed
        assert kind == "build" or any(listed.values())
        assert not listed.get("SpaceReclaimed"), "undo keeps all of it"

    assert [row["Names"] for row in engine.json("/containers/json?all=1")] == [["/vault"]]
    assert prune(engine, "volumes", protected="safe")["VolumesDeleted"] == ["safe"]
    assert len(prune(engine, "containers", protected="vault")["ContainersDeleted"]) == 1
    engine.post("/undo/restore?name=heir")
    assert engine.json("/images/child/json")["Id"] == image
    remove(engine, "1.1", "/containers/heir", "/images/child")


def test_a_system_prune_can_be_previewed_and_undone(engine: Engine) -> None:
    """With what only its stopped containers used."""
    engine.post("/networks/create", {"Name": "front"})
    job = create(engine, "job", "sh", "-c", "echo result > /anonymous/file", Binds=["/anonymous"], NetworkMode="front")
    engine.post("/containers/job/start")
    engine.post("/containers/job/wait")
    before = engine.json("/containers/job/json")
    foreseen = engine.out("system", "prune", "-af", "--volumes", "--filter", "dry-run=true")
    assert engine.out("system", "prune", "-af", "--volumes") == foreseen
    assert "1 container, 1 network, 1 volume" in engine.out("undo")
    assert engine.json(f"/containers/{job}/json") == before
    assert Path(before["Mounts"][0]["Source"], "file").read_text() == "result\n"


def test_a_sparse_file_counts_with_the_space_that_it_takes(engine: Engine) -> None:
    image = Path(engine.post("/volumes/create", {"Name": "machine"})["Mountpoint"], "disk.img")
    image.write_bytes(b"boot sector")
    os.truncate(image, shutil.disk_usage(image).total)
    remove(engine, "1.1", "/volumes/machine")
    engine.wait_for(lambda: engine.json("/undo")[0]["Objects"][0]["Size"] >= 0)
    assert 0 < engine.json("/undo")[0]["Objects"][0]["Size"] < 1 << 24
    engine.post("/undo/restore")
    with image.open("rb") as file:
        assert file.read(11) == b"boot sector"


def test_info_counts_only_what_its_advice_frees(engine: Engine, tmp_path: Path) -> None:
    install_plugin(engine)
    for command in ("one", "two"):  # The first container stays kept, for a rollback.
        service = {"image": "busybox", "command": ["sh", "-c", f"sleep 1000; {command}"], "pull_policy": "never"}
        file = tmp_path / "compose.yaml"
        file.write_text(json.dumps({"services": {"web": service | {"stop_signal": "SIGKILL", "network_mode": "none"}}}))
        engine.cli(*(("compose", "-f", str(file), "up", "-d") if command == "one" else ("upgrade", "-f", str(file))))
    engine.cli("volume", "rm", engine.out("volume", "create", "unused"))
    assert dict(engine.json("/info")["DriverStatus"])["Kept for undo"].startswith("1 object,")
    engine.forget()
    assert engine.json("/system/df")["UndoUsage"]["TotalCount"] == 1
    assert "Kept for undo" not in dict(engine.json("/info")["DriverStatus"])
