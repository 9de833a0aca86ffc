"""`docker rollback`, with the real CLI and Compose."""

from __future__ import annotations

import json
import os
import re
import socket
import sqlite3
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest

from tests.support.clients import compose
from tests.support.commands.rollbacks import inspect, plugins
from tests.support.engine import COMMAND_S, Engine
from tests.support.guides import Guide
from tests.support.images import busybox_layer, image_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import tool

__all__ = ["plugins"]  # fixtures

SHOP = """
services:
  db:
    image: busybox
    stop_signal: SIGKILL
    command: sh -c 'sleep 0.5; touch /ready; exec sleep 1000'
    healthcheck: {{test: test -e /ready, interval: 100ms, retries: 600}}
    environment: {{VERSION: "{version}"}}
  app:
    image: app
    stop_signal: SIGKILL
    command: sleep 1000
    depends_on: {{db: {{condition: service_healthy}}}}
    networks: [{network}]
  sidecar:
    image: busybox
    stop_signal: SIGKILL
    command: sleep 1000
    network_mode: service:app
{more}
networks:
  {network}:
"""
ISOLATED = """
services:
  app: {{image: busybox, stop_signal: SIGKILL, command: sleep 1000, environment: [VERSION={version}]}}
networks:
  default: {{internal: {internal}}}
"""
INJECTED = """
services:
  app:
    image: busybox
    stop_signal: SIGKILL
    command: sleep 1000
    environment: [VERSION={version}]
    configs: [{{source: settings, target: /etc/app/settings, uid: "7", gid: "7", mode: 0400}}]
configs:
  settings: {{content: injected-number-{version}}}
"""
TIERS = """
services:
  db: {{image: busybox, stop_signal: SIGKILL, command: sleep 1000, {db}}}
  app: {{image: busybox, stop_signal: SIGKILL, command: sleep 1000, environment: [VERSION={version}], depends_on: [db]}}
{more}
"""
CACHE = "  cache: {image: busybox, stop_signal: SIGKILL, command: sleep 1000}"


def run_web(engine: Engine, secret: str, **host: Any) -> None:
    """Replace the container `web`."""
    engine.request("DELETE", "/containers/web?force=1")
    body = {"Image": "busybox", "Cmd": ["sleep", "1000"], "StopTimeout": 0, "Env": [f"TOKEN={secret}"]}
    engine.post("/containers/create?name=web", {**body, "Volumes": {"/cache": {}}, "HostConfig": host})
    engine.post("/containers/web/start")


def refused_rollback(engine: Engine) -> str:
    """Return why a rollback of `web` is refused, after checking that the container is untouched."""
    web = inspect(engine, "web")
    status, answer = engine.request("POST", "/deployments/web/rollback")
    assert status == 409, answer
    assert engine.request("POST", "/deployments/web/rollback?dry-run=1") == (status, answer)
    assert inspect(engine, "web") == web
    return str(json.loads(answer)["message"])


def running(engine: Engine) -> dict[str, str]:
    """Return the ids of the running containers by their names."""
    return {row["Names"][0].removeprefix("/"): row["Id"] for row in engine.json("/containers/json")}


def container_keys(engine: Engine) -> int:
    with closing(sqlite3.connect(f"file:{engine.data_root}/keys.db?mode=ro", uri=True)) as keys:
        return int(keys.execute("SELECT count(*) FROM keys WHERE owner LIKE 'container:%'").fetchone()[0])


@pytest.mark.slow
def test_the_guide(engine: Engine, tmp_path: Path) -> None:
    with Guide("guides/rollback.md", tmp_path) as guide:
        guide.run(engine)
    engine.cli("tag", "busybox", "shop")
    assert engine.replay("why", "shop:latest").stdout.startswith("Image ")
    assert "asked to roll shop back to deployment 1 with its data" in engine.replay("why", "shop").stdout
    assert "asked to roll shop back" in engine.replay("why", "shop-app-1").stdout
    snapshots = [row["Name"] for row in engine.json("/snapshots") if row["Volume"] == "shop_data"]
    assert [name.partition("-")[0] for name in snapshots] == ["rollback"]
    assert "[--with-data]" in engine.cli("rollback", "--withdata", "shop", check=False).stderr


def test_a_container_that_cannot_start_is_replaced_by_the_one_before(engine: Engine) -> None:
    run_web(engine, "old")
    before = running(engine)
    engine.request("DELETE", "/containers/web?force=1")
    body = {"Image": "busybox", "Cmd": ["no-such-program"], "Labels": {"ishmael.on-failed-update": "rollback"}}
    engine.post("/containers/create?name=web", body)
    assert engine.request("POST", "/containers/web/start")[0] == 400
    engine.wait_for(lambda: "It was rolled back" in str(engine.json("/info")["Warnings"]), COMMAND_S)
    assert running(engine) == before


@pytest.mark.slow
def test_a_project_gets_its_pruned_image_and_its_network_back_in_order(engine: Engine, tmp_path: Path) -> None:
    def deploy(version: str, network: str, more: str) -> compose.Project:
        engine.request(
            "POST",
            "/images/load?quiet=1",
            image_of(busybox_layer(), Env=[f"BUILD={version}"]).docker_archive("app:latest"),
        )
        project = compose.Project(engine, tmp_path).write(
            compose=SHOP.format(version=version, network=network, more=more)
        )
        project("up", "-d")
        return project

    deploy("1", "old", "")
    before = inspect(engine, "shop-app-1")
    deploy("2", "new", CACHE)
    engine.cli("system", "prune", "-f")
    assert engine.request("GET", f"/images/{before['Image']}/json")[0] == 404
    assert [row["Number"] for row in engine.json("/deployments/shop")] == [1, 2]

    result = engine.cli("rollback", "-d", "shop")
    assert "removed shop-cache-1" in result.stdout
    assert f"`docker compose up` would deploy; `docker tag {before['Image'][7:19]} app` moves it back" in result.stderr
    assert "the Compose file is not changed" in result.stderr
    db, app, sidecar = (inspect(engine, f"shop-{service}-1") for service in ("db", "app", "sidecar"))
    assert app["Id"] == before["Id"]
    assert (app["Image"], app["Config"]["Image"], app["Config"]["Env"]) == (
        before["Image"],
        "app",
        before["Config"]["Env"],
    )
    assert list(app["NetworkSettings"]["Networks"]) == ["shop_old"]
    assert sidecar["HostConfig"]["NetworkMode"] == f"container:{app['Id']}"
    assert db["State"]["Health"]["Status"] == "healthy"
    assert len(engine.json("/containers/json")) == 3

    engine.cli("rollback", "-d", "--to", "2", "shop-db-1")
    assert "VERSION=2" in inspect(engine, "shop-db-1")["Config"]["Env"]
    assert inspect(engine, "shop-app-1")["Id"] == app["Id"]


def test_a_network_whose_settings_were_changed_is_replaced(engine: Engine, tmp_path: Path) -> None:
    project = compose.Project(engine, tmp_path)
    for version, internal in (("1", "true"), ("2", "false")):
        if version == "2":
            project("down")
        project.write(compose=ISOLATED.format(version=version, internal=internal))("up", "-d")
    assert "replaced network shop_default" in engine.out("rollback", "-d", "shop")
    removal = engine.json("/undo")[0]
    assert (removal["User"], [item["Type"] for item in removal["Objects"]]) == ("root", ["container", "network"])
    network, app = engine.json("/networks/shop_default"), inspect(engine, "shop-app-1")
    assert network["Internal"] and list(network["Containers"]) == [app["Id"]]
    assert "VERSION=1" in app["Config"]["Env"]


@pytest.mark.slow
def test_files_that_compose_copies_into_a_container_come_back(engine: Engine, tmp_path: Path) -> None:
    project = compose.Project(engine, tmp_path)
    project.write(compose=INJECTED.format(version=1))("up", "-d")
    project("down")
    project.write(compose=INJECTED.format(version=2))("create")
    (tmp_path / "large").write_bytes(bytes(1 << 20))
    engine.cli("cp", str(tmp_path / "large"), "shop-app-1:/")
    project("start")
    engine.forget()
    look = ("exec", "shop-app-1", "sh", "-c", "stat -c '%u %a' /etc/app/settings; cat /etc/app/settings")
    engine.post("/deployments/shop/rollback?detach=1")
    assert engine.out(*look) == "7 400\ninjected-number-1"
    engine.post("/deployments/shop/rollback?detach=1&to=2")
    assert engine.out(*look) == "7 400\ninjected-number-2"
    engine.cli("exec", "shop-app-1", "test", "-s", "/large")
    assert not any(b"injected-number" in file.read_bytes() for file in engine.data_root.glob("*.db*"))


def test_undo_finds_a_project_by_its_name_and_leaves_updates_to_rollback(engine: Engine, tmp_path: Path) -> None:
    project = compose.Project(engine, tmp_path)
    for version in (1, 2):
        project.write(compose=ISOLATED.format(version=version, internal="false"))("up", "-d")
    assert b"`docker rollback shop` reverts an update" in engine.request("POST", "/undo/restore")[1]
    project("stop")
    engine.cli("create", "--name", "stranger", "busybox", "true")
    engine.cli("system", "prune", "-f")
    restored = engine.post("/undo/restore?name=shop")["Objects"]
    assert sorted(item["Name"] for item in restored) == ["shop-app-1", "shop_default"]


def test_a_rollback_of_a_container_can_be_rolled_back(engine: Engine) -> None:
    run_web(engine, "first-secret")
    cache = inspect(engine, "web")["Mounts"][0]["Name"]
    run_web(engine, "second-secret")
    assert [row["Changes"] for row in engine.json("/deployments/web")] == [[], ["web: environment (TOKEN)"]]
    status, answer = engine.request("POST", "/deployments/web/rollback?with-data=1")
    assert (status, "has no data" in json.loads(answer)["message"]) == (409, True)
    engine.post("/deployments/web/rollback?detach=1")
    web = inspect(engine, "web")
    assert "TOKEN=first-secret" in web["Config"]["Env"] and web["State"]["Running"]
    assert [mount["Name"] for mount in web["Mounts"]] == [cache]
    engine.post("/deployments/web/rollback?detach=1&to=2")
    assert "TOKEN=second-secret" in inspect(engine, "web")["Config"]["Env"]


def test_rollback_accepts_the_same_time_formats_as_replay(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    """A time of day is in the user's zone, which is not the engine's."""
    run_web(engine, "one")
    clock = datetime.now(timezone(timedelta(hours=9))).strftime("%H:%M:%S.%f")
    with closing(sqlite3.connect(f"file:{engine.data_root}/events.db?mode=ro", uri=True)) as log:
        (position,) = log.execute("SELECT max(rowid) FROM stored_events").fetchone()
    for secret in ("two", "three"):
        run_web(engine, secret)
    monkeypatch.setenv("TZ", "JST-9")
    for moment in (clock, f"@{position}"):
        assert "to deployment 1 would" in engine.out("rollback", "--dry-run", "--to", moment, "web")
    for moment, error in (("2 days ago", "no earlier deployment of web"), ("25:00", "not a time of day")):
        assert error in engine.cli("rollback", "--to", moment, "web", check=False).stderr


def test_a_rollback_warns_if_it_removes_a_protection(engine: Engine) -> None:
    run_web(engine, "secret")
    run_web(engine, "secret", SecurityOpt=["no-new-privileges"])
    assert "replace web: security options" in engine.out("rollback", "--dry-run", "web")


def test_old_secrets_are_encrypted_survive_a_restart_and_are_erased_with_their_deployment(engine: Engine) -> None:
    for number in range(8):
        run_web(engine, f"secret-number-{number}")
    engine.wait_for(lambda: [row["Number"] for row in engine.json("/deployments/web")] == [2, 3, 4, 5, 6, 7, 8])
    assert not any(b"secret-number" in file.read_bytes() for file in engine.data_root.glob("*.db*"))
    engine.forget()
    engine.restart()
    engine.wait_for(lambda: container_keys(engine) == 7)
    engine.post("/deployments/web/rollback?to=2&detach=1")
    assert "TOKEN=secret-number-1" in inspect(engine, "web")["Config"]["Env"]
    engine.request("DELETE", "/containers/web?force=1")
    engine.forget()
    engine.wait_for(lambda: container_keys(engine) == 0 and not engine.json("/deployments"))


def test_a_rollback_changes_nothing_if_it_meets_a_conflict(engine: Engine) -> None:
    engine.post("/volumes/create", {"Name": "data", "Labels": {"ishmael.snapshot": "on-replace"}})
    for secret in ("one", "two"):
        run_web(engine, secret, Binds=["data:/data"])
    engine.cli("run", "-d", "--name", "backup", "-v", "data:/data:ro", "busybox", "sleep", "1000")
    web = inspect(engine, "web")
    status, answer = engine.request("POST", "/deployments/web/rollback?with-data=1")
    assert (status, json.loads(answer)["message"]) == (
        409,
        "cannot roll back to deployment 1: container backup uses volume data; "
        "stop it, or make it a service of the project",
    )
    assert engine.request("POST", "/deployments/web/rollback?to=9")[0] == 404
    assert inspect(engine, "web") == web


def test_containers_stay_if_their_predecessors_could_not_run(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "secret").touch()
    engine.cli("network", "create", "--subnet", "10.79.0.0/24", "static")
    engine.cli("create", "--name", "library", "busybox", "true")
    exclusive = ("-p", "8080:80", "--network", "static", "--ip", "10.79.0.9", "busybox", "sleep", "1000")
    bind = f"type=bind,source={tmp_path}/secret,target=/secret"
    (tmp_path / "device").symlink_to("/dev/null")
    device = f"--device={tmp_path}/device:/dev/stick"
    engine.cli("run", "-d", "--name", "web", device, "--mount", bind, "--volumes-from", "library", *exclusive)
    run_web(engine, "two")
    engine.request("DELETE", "/containers/library")
    for taken, error in ((exclusive[:2], "port is already allocated"), (exclusive[2:6], "Address already in use")):
        engine.cli("run", "-d", "--name", "other", *taken, *exclusive[6:])
        assert error in refused_rollback(engine)
        engine.request("DELETE", "/containers/other?force=1")
    for path in (tmp_path / "secret", tmp_path / "device"):
        path.rename(tmp_path / "away")
        assert str(path) in refused_rollback(engine)
        (tmp_path / "away").rename(path)
    with standing_in(engine.name), socket.create_server(("", 8080)):
        assert "web could not run: port 8080/tcp is in use by " in refused_rollback(engine)
    engine.post("/deployments/web/rollback?detach=1")


def test_a_port_of_the_replaced_container_is_not_a_conflict(engine: Engine) -> None:
    for secret, ports in (("one", ("8080", "8081")), ("two", ("8080",))):
        run_web(engine, secret, PortBindings={"80/tcp": [{"HostPort": port} for port in ports]})
    with standing_in(engine.name), socket.create_server(("", 8081)):
        message = engine.cli("rollback", "--dry-run", "web", check=False).stderr
    assert "port 8081/tcp" in message and "8080/tcp" not in message
    engine.post("/deployments/web/rollback?detach=1")


def test_a_host_program_conflicts_with_a_port_only_on_the_same_address(engine: Engine) -> None:
    run_web(engine, "one", PortBindings={"80/tcp": [{"HostIp": "127.0.0.1", "HostPort": "8080"}]})
    run_web(engine, "two")
    for address in ("127.0.0.1", ""):
        with standing_in(engine.name), socket.create_server((address, 8080)):
            assert "web could not run: port 8080/tcp is in use by " in refused_rollback(engine)
    with standing_in(engine.name), socket.create_server(("127.0.0.2", 8080)):
        engine.post("/deployments/web/rollback?detach=1")


@pytest.mark.parametrize("host", [{"Links": ["other:alias"]}, {"NetworkMode": "container:other"}])
def test_a_container_stays_if_its_predecessor_needs_one_that_does_not_run(engine: Engine, host: dict[str, Any]) -> None:
    engine.cli("run", "-d", "--name", "other", "busybox", "sleep", "1000")
    run_web(engine, "one", **host)
    run_web(engine, "two")
    engine.post("/deployments/web/rollback?dry-run=1")
    engine.post("/containers/other/kill")
    assert refused_rollback(engine).endswith("web needs other, which is not running")
    engine.request("DELETE", "/containers/other")
    assert refused_rollback(engine).endswith("web needs other, which was removed")


def test_a_container_stays_if_the_static_address_of_its_predecessor_has_no_subnet(engine: Engine) -> None:
    engine.cli("network", "create", "--subnet", "10.79.0.0/24", "static")
    engine.cli("run", "-d", "--name", "web", "--network", "static", "--ip", "10.79.0.9", "busybox", "sleep", "1000")
    run_web(engine, "two")
    engine.cli("network", "rm", "static")
    engine.cli("network", "create", "--subnet", "10.79.0.0/24", "other")
    assert refused_rollback(engine).endswith("the subnet 10.79.0.0/24 of network static is in use by network other")
    engine.cli("network", "create", "--subnet", "10.80.0.0/24", "static")
    assert refused_rollback(engine).endswith("web could not run: requested address is out of range")
    engine.cli("network", "rm", "static", "other")
    engine.post("/deployments/web/rollback?detach=1")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "obstacle"),
    [
        ("rmi app", ""),
        ("volume rm old", ""),
        ("run -d --name backup -v data:/data busybox sleep 1000", "stop container backup first"),
    ],
)
def test_a_rollback_copes_with_concurrent_requests_while_it_stops_containers(
    engine: Engine, command: str, obstacle: str
) -> None:
    def run(service: str, *arguments: str) -> str:
        labels = {"project": "shop", "service": service, "config-hash": service, "oneoff": "False"}
        flags = (f"--label=com.docker.compose.{key}={value}" for key, value in labels.items())
        return engine.out("run", "-d", "--name", service, *flags, *arguments, "sleep", "1000")

    engine.request("POST", "/images/load?quiet=1", image_of(busybox_layer(), Env=["A=1"]).docker_archive("app:latest"))
    engine.post("/volumes/create", {"Name": "data", "Labels": {"ishmael.snapshot": "on-replace"}})
    old = run("web", "-v", "data:/data", "-v", "old:/old", "app")
    engine.request("DELETE", "/containers/web?force=1")
    web = run("web", "-v", "data:/data", "--stop-timeout", "-1", "busybox")
    added = run("added", "--stop-timeout", "0", "busybox")
    with ThreadPoolExecutor() as pool:
        rollback = pool.submit(engine.request, "POST", "/deployments/shop/rollback?with-data=1&detach=1&to=1")
        try:
            engine.wait_for(lambda: not inspect(engine, "added")["State"]["Running"])
            engine.cli(*command.split())
        finally:
            engine.post("/containers/web/kill")
        status, answer = rollback.result()
    if obstacle:
        assert status == 500 and obstacle in json.loads(answer)["message"]
        assert {web, added} <= set(running(engine).values())
    else:
        assert (status, running(engine)) == (200, {"web": old})


def test_a_pruned_anonymous_volume_comes_back(engine: Engine) -> None:
    run_web(engine, "one")
    engine.cli("exec", "web", "touch", "/cache/entry")
    run_web(engine, "two")
    assert len(engine.post("/volumes/prune")["VolumesDeleted"]) == 1
    assert "`docker rollback --forget web`" in engine.cli("undo", "--forget", "--all").stderr
    assert engine.post("/deployments/web/rollback?detach=1")["Warnings"][0].startswith("/cache of web goes back to")
    assert engine.out("exec", "web", "ls", "/cache") == "entry"


def test_containers_that_an_update_removes_first_are_restored_by_the_rollback(engine: Engine, tmp_path: Path) -> None:
    project = compose.Project(engine, tmp_path)
    project.write(compose=TIERS.format(version=1, db="scale: 2", more=CACHE))("up", "-d")
    before = running(engine)
    project.write(compose=TIERS.format(version=2, db="", more=""))("up", "-d", "--remove-orphans", "--force-recreate")
    engine.post("/deployments/shop/rollback?detach=1")
    assert running(engine) == before


def test_undo_keeps_the_objects_that_an_unfinished_update_has_removed(engine: Engine, tmp_path: Path) -> None:
    project = compose.Project(engine, tmp_path)
    project.write(compose=TIERS.format(version=1, db="", more=""))("up", "-d")
    before = running(engine)
    project("up", "--no-start", "--force-recreate", "db")
    engine.forget()
    project.write(compose=TIERS.format(version=2, db="", more=""))("up", "-d")
    engine.post("/deployments/shop/rollback?detach=1")
    assert running(engine) == before


def test_a_service_gets_its_volume_back_after_the_name_was_changed(engine: Engine, tmp_path: Path) -> None:
    project = compose.Project(engine, tmp_path)
    for name in ("old", "old", "new"):
        volumes = f"volumes: {{data: {{name: {name}}}}}"
        project.write(compose=TIERS.format(version=1, db="volumes: ['data:/data', /cache]", more=volumes))
        project("up", "-d", "--force-recreate", "db")
    assert [row["Changes"] for row in engine.json("/deployments/shop")] == [
        [],
        ["shop-db-1: another container"],
        ["shop-db-1: mounts"],
    ]
    engine.post("/deployments/shop/rollback?detach=1")
    assert "old" in [mount["Name"] for mount in inspect(engine, "shop-db-1")["Mounts"]]


def test_copied_files_come_back_to_a_service_that_is_otherwise_unchanged(engine: Engine, tmp_path: Path) -> None:
    project = compose.Project(engine, tmp_path)
    for version in (1, 2):
        configs = f"configs: {{settings: {{content: number-{version}}}}}"
        project.write(compose=TIERS.format(version=version, db="configs: [settings]", more=configs))
        project("up", "-d", "--force-recreate")
    engine.post("/deployments/shop/rollback?detach=1")
    assert engine.out("exec", "shop-db-1", "cat", "/settings") == "number-1"


def test_services_get_the_networks_back_on_which_they_last_ran(engine: Engine, tmp_path: Path) -> None:
    """The commands between the two deployments are those with which Compose 5 changes a network."""
    project = compose.Project(engine, tmp_path)
    project.write(compose=TIERS.format(version=1, db="", more="networks: {default: {name: old}}"))("up", "-d")
    project("stop")
    engine.cli("network", "create", "new")
    for name in ("shop-db-1", "shop-app-1"):
        engine.post("/networks/old/disconnect", {"Container": name})
        engine.post("/networks/new/connect", {"Container": name})
    engine.cli("network", "rm", "old")
    project.write(compose=TIERS.format(version=2, db="", more="networks: {default: {name: new, external: true}}"))
    project("up", "-d")
    engine.post("/deployments/shop/rollback?detach=1")
    for service in ("db", "app"):
        networks = inspect(engine, f"shop-{service}-1")["NetworkSettings"]["Networks"]
        assert list(networks) == ["old"] and service in networks["old"]["Aliases"]


def test_a_service_that_keeps_crashing_on_the_new_data_runs_again(engine: Engine, tmp_path: Path) -> None:
    more = """
  worker:
    image: busybox
    stop_signal: SIGKILL
    command: sh -c 'until test -e /data/migrated; do sleep 0.1; done'
    restart: always
    volumes: [data:/data]
volumes: {data: {labels: {ishmael.snapshot: on-replace}}}
"""
    project = compose.Project(engine, tmp_path)
    for version in (1, 2):
        project.write(compose=TIERS.format(version=version, db="", more=more))("up", "-d")
    (engine.data_root / "volumes/shop_data/_data/migrated").touch()
    engine.wait_for(
        lambda: (now := inspect(engine, "shop-worker-1"))["RestartCount"] > 4 and now["State"]["Restarting"]
    )
    engine.post("/deployments/shop/rollback?with-data=1&detach=1")
    assert inspect(engine, "shop-worker-1")["State"]["Status"] == "running"


def test_a_rollback_starts_the_unchanged_service_that_a_failed_update_has_left_down(
    engine: Engine, tmp_path: Path
) -> None:
    project = compose.Project(engine, tmp_path)
    project.write(compose=TIERS.format(version=1, db="", more=""))("up", "-d")
    project.write(compose=TIERS.format(version=1, db="entrypoint: /missing", more=""))
    assert project.run("up", "-d", "--force-recreate").returncode
    engine.post("/deployments/shop/rollback?detach=1")
    assert sorted(running(engine)) == ["shop-app-1", "shop-db-1"]


def test_a_rollback_after_a_removal_can_be_rolled_back(engine: Engine) -> None:
    engine.post("/volumes/create", {"Name": "data", "Labels": {"ishmael.snapshot": "on-replace"}})
    for secret in ("one", "two"):
        run_web(engine, secret, Binds=["data:/data"])
    engine.cli("exec", "web", "touch", "/data/order")
    engine.cli("rm", "-f", "web")
    for to, expected in (("", "one"), ("2", "two order")):
        engine.post(f"/deployments/web/rollback?with-data=1&detach=1&to={to}")
        assert engine.out("exec", "web", "sh", "-c", "echo $TOKEN $(ls /data)") == expected


def test_a_rollback_that_fails_after_it_has_removed_all_containers_brings_them_back(engine: Engine) -> None:
    engine.cli("network", "create", "--subnet", "10.79.0.0/24", "static")
    engine.cli("run", "-d", "--name", "web", "--network", "static", "--ip", "10.79.0.9", "busybox", "sleep", "1000")
    engine.cli("rm", "-f", "web")
    engine.cli("run", "-d", "--name", "web", "--stop-timeout", "-1", "-e", "TOKEN=two", "busybox", "sleep", "1000")
    with ThreadPoolExecutor() as pool:
        rollback = pool.submit(engine.request, "POST", "/deployments/web/rollback")
        try:
            engine.wait_for(lambda: engine.request("POST", "/deployments/web/rollback?dry-run=1")[0] == 409)
            engine.cli("network", "rm", "static")
            engine.cli("network", "create", "--subnet", "10.80.0.0/24", "static")
        finally:
            engine.post("/containers/web/kill")
        assert (rollback.result()[0], list(running(engine))) == (500, ["web"])
    assert "TOKEN=two" in inspect(engine, "web")["Config"]["Env"]
    engine.post("/containers/web/kill")


def test_a_rollback_with_data_asks_on_a_terminal_and_names_what_it_leaves_out(engine: Engine, tmp_path: Path) -> None:
    device = {"type": "none", "o": "bind", "device": str(tmp_path)}
    for name, options in (("data", {}), ("share", device)):
        engine.post(
            "/volumes/create", {"Name": name, "DriverOpts": options, "Labels": {"ishmael.snapshot": "on-replace"}}
        )
    for secret in ("one", "two"):
        run_web(engine, secret, Binds=["data:/data", "share:/share", f"{tmp_path}:/bind", f"{tmp_path}:/read-only:ro"])
    command = [tool("docker"), "rollback", "--with-data", "--detach", "web"]
    for answer, status, token in ((b"\n", 1, "two"), (b"y\n", 0, "one")):
        keyboard, terminal = os.openpty()
        os.write(keyboard, answer)
        done = subprocess.run(
            command, env=engine.environment, stdin=terminal, capture_output=True, text=True, check=False
        )
        os.close(keyboard)
        os.close(terminal)
        shown = done.stderr.partition("[y/N]")[0]
        assert set(re.findall(r"(\S+) of web is not restored", shown)) == {"/share", "/bind", "/cache"}
        assert "restore volume data to its state of " in done.stdout
        assert done.returncode == status and f"TOKEN={token}" in inspect(engine, "web")["Config"]["Env"]


def test_an_answer_to_the_prompt_does_not_take_back_an_update_that_came_meanwhile(engine: Engine) -> None:
    engine.post("/volumes/create", {"Name": "data", "Labels": {"ishmael.snapshot": "on-replace"}})
    for secret in ("one", "two"):
        run_web(engine, secret, Binds=["data:/data"])
    command = [tool("docker"), "rollback", "--with-data", "--detach", "web"]
    keyboard, terminal = os.openpty()
    with subprocess.Popen(command, env=engine.environment, stdin=terminal, stderr=subprocess.PIPE) as rollback:
        shown = b""
        while b"[y/N]" not in shown and (chunk := rollback.stderr.read1()):
            shown += chunk
        run_web(engine, "hotfix", Binds=["data:/data"])
        os.write(keyboard, b"y\n")
        complaint = rollback.stderr.read().decode()
    os.close(keyboard)
    os.close(terminal)
    assert "TOKEN=hotfix" in inspect(engine, "web")["Config"]["Env"]
    assert rollback.returncode == 1 and "have changed since the plan was shown" in complaint


@pytest.mark.parametrize("change", ["removed", "created again"])
def test_a_confirmed_plan_is_refused_after_a_change_that_is_no_deployment(engine: Engine, change: str) -> None:
    for secret in ("one", "two"):
        run_web(engine, secret)
    path = "/deployments/web/rollback?to=1&detach=1"
    revision = json.loads(engine.request("POST", f"{path}&dry-run=1")[1])["Revision"]
    engine.cli("rm", "-f", "web")
    if change == "created again":
        engine.cli("create", "--name=web", "busybox")
    status, answer = engine.request("POST", f"{path}&revision={revision}")
    assert status == 409 and b"have changed since the plan was shown" in answer


def test_many_changed_variables_are_abridged(engine: Engine) -> None:
    variables = [f"V{number:03}{'x' * 1000}=1" for number in range(100)]
    for options in ((), [f"-e{variable}" for variable in variables]):
        engine.cli("rm", "-f", "web")
        engine.cli("run", "-d", "--name=web", *options, "busybox", "sleep", "1000")
    (change,) = engine.json("/deployments/web")[-1]["Changes"]
    assert re.fullmatch(r"web: environment \(V000x+\.\.\., .* and 90 more\)", change) and len(change) < 1000


@pytest.fixture
def small_engine() -> Iterator[Engine]:
    """An engine on a disk that has room for one copy of 40 MiB, but not for a second."""
    engine = Engine()
    engine.data_root.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=170m", "tmpfs", engine.data_root], check=True)
    try:
        engine.start()
        engine.load_busybox()
        yield engine
    finally:
        engine.close()
        subprocess.run(["umount", "--lazy", engine.data_root], check=True)
        engine.data_root.rmdir()
        engine.root.rmdir()


def test_without_room_for_a_copy_nothing_is_rolled_back_and_no_update_starts(small_engine: Engine) -> None:
    engine = small_engine
    engine.post("/volumes/create", {"Name": "data", "Labels": {"ishmael.snapshot": "on-replace"}})
    (engine.data_root / "volumes/data/_data/file").write_bytes(os.urandom(40 << 20))
    for secret in ("one", "two"):
        run_web(engine, secret, Binds=["data:/data"])
    web, snapshots = inspect(engine, "web"), engine.json("/snapshots")
    status, answer = engine.request("POST", "/deployments/web/rollback?with-data=1")
    assert status == 500 and b"the copy needs 42 MB" in answer
    assert (inspect(engine, "web"), engine.json("/snapshots")) == (web, snapshots)

    engine.cli("rm", "-f", "web")
    update = ("run", "-d", "--name", "web", "-v", "data:/data", "busybox", "sleep", "1000")
    assert "cannot take a snapshot before the update" in engine.cli(*update, check=False).stderr
    engine.cli("rm", "web")
    engine.cli(update[0], "--label", "ishmael.snapshot=skip", *update[1:])
    assert [len(row["Snapshots"]) for row in engine.json("/deployments/web")] == [1, 0, 0]
