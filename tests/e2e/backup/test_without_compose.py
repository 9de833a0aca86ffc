"""`docker backup --all` also saves what no Compose file describes."""

import json
from pathlib import Path

import pytest

from tests.support.backup.server import service
from tests.support.backup.shared_server import SharedServer, lose_everything, shared_server
from tests.support.commands.wiki_guides import publish
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry

pytestmark = [pytest.mark.root, pytest.mark.slow]
RESTORE = "docker backup restore --all --yes"
WRITE = "sh -c '[ -e /data/rows ] || hostname > /data/rows; exec sleep 1000'"
RUN = "docker run -d --stop-signal KILL"


def settings(server: SharedServer, name: str) -> dict:
    """Return what `docker inspect` says about a container, without ids."""
    found = server.engine.json(f"/containers/{name}/json")
    networks = found["NetworkSettings"]["Networks"]
    mounts = sorted((mount["Destination"], mount.get("Name") or mount["Source"]) for mount in found["Mounts"])
    described = [found["Config"], found["HostConfig"], mounts, {key: networks[key]["IPAMConfig"] for key in networks}]
    return json.loads(json.dumps(described).replace(found["Id"][:12], "ID"))


def test_plain_containers_a_project_that_is_down_and_a_stack_come_back(site: Path) -> None:
    aio = "--label com.docker.compose.project=cloud"
    stack = {"services": {"db": service(WRITE, volumes=["data:/data"])}, "volumes": {"data": {}}}
    with shared_server(site) as old:
        old.write("lost-later.yaml", stack)
        old.deploy("down", {"app": service(volumes=["data:/data"])}, volumes={"data": {}})
        old.run(f"""
            restic init; docker network create --subnet 10.77.0.0/24 lan; mkdir scratch
            docker exec down-app-1 sh -c 'echo kept > /data/rows'; docker compose -p down down
            {RUN} --name dns --restart always --network lan --ip 10.77.0.53 -p 5353:53/udp -e PASSWORD=hush \
                --memory 64m -v $PWD/dns:/data -v /cache --entrypoint '' busybox {WRITE}
            {RUN} --name master {aio} -v master:/data busybox {WRITE}
            {RUN} --name child {aio} --volumes-from master --network container:master busybox sleep 1000
            docker create --name spare --restart always busybox
            docker run --name job -v $PWD/scratch:/a -v /etc/localtime:/zone -v cache:/cache busybox touch /cache/a
            docker swarm init --advertise-addr 127.0.0.1; docker stack deploy --detach=false -c lost-later.yaml bank
            docker exec dns touch /cache/a
        """)
        read = "docker exec dns cat /data/rows /cache/a; docker exec child cat /data/rows"
        read_stack = "docker exec $(docker ps -qf name=bank_db) cat /data/rows"
        rows, of_stack, before = old.run(read), old.run(read_stack), settings(old, "dns")
        output = old.night()
        assert f"The backups do not include the data of short-lived containers: {site}/scratch.\n" in output
        assert "covers: master." in output and "covers: cache, down_data." in output and "5 of 5 projects" in output
    lose_everything(site)

    with shared_server(site) as new:
        output = new.run(f"{RESTORE} --start")
        assert f"short-lived containers: {site}/scratch." in output and "The data of stack:bank is restored" in output
        assert (new.run(read), settings(new, "dns")) == (rows, before)
        states = new.run("docker ps -a --format '{{.Names}}={{.State}}'").split()
        assert sorted(states) == ["child=running", "dns=running", "master=running", "spare=created"]
        assert new.run("docker run --rm -v down_data:/data -v cache:/cache busybox cat /data/rows /cache/a") == "kept\n"
        new.run("docker swarm init --advertise-addr 127.0.0.1; docker stack deploy --detach=false -c lost/*.yaml bank")
        assert new.run(read_stack) == of_stack
        assert new.engine.replay("verify").returncode == 0 and "hush" not in new.engine.replay("log", "--json").stdout


def test_the_nightly_update_goes_on_as_before(site: Path, tmp_path: Path) -> None:
    image, serve = "127.0.0.1:5000/wiki", "touch /data/rows; exec sleep 1000"
    app = {"image": image, "restart": "always", "stop_signal": "SIGKILL", "volumes": ["./data:/data"]}
    flags = "--upgrade-observation=1"
    with shared_server(site, flags) as old, standing_in(old.engine.name), running_registry(tmp_path, port=5000) as hub:
        publish(hub, "1", serve)
        old.deploy("wiki", {"app": app})
        old.deploy("shop", {"app": app})
        old.run(f"restic init; {RUN} --name lone --restart always -v /data {image}; docker upgrade --container lone")
        old.run("cd shop; docker upgrade --online")
        publish(hub, "2", "exit 1")
        old.run("docker upgrade --all --except lone", 3)
        old.night()
    lose_everything(site)

    with shared_server(site, flags) as new, standing_in(new.engine.name), running_registry(tmp_path, port=5000) as hub:
        new.run(f"{RESTORE} --start")
        output = new.run("docker upgrade --all --except lone || true")
        assert "was rolled back before" in output and "its last upgrade used `--online`" in output
        publish(hub, "3", serve)
        new.run("docker upgrade --all")
        version = '{{index .Config.Labels "org.opencontainers.image.version"}}'
        assert new.run(f"docker inspect -f '{version}' wiki-app-1 lone shop-app-1").split() == ["3", "3", "1"]


def test_nights_before_the_restore_is_complete_lose_nothing(site: Path, tmp_path: Path) -> None:
    image = "127.0.0.1:5000/wiki"
    with shared_server(site) as old, standing_in(old.engine.name), running_registry(tmp_path, port=5000) as hub:
        publish(hub, "1", "exec sleep 1000")
        old.run(f"""
            restic init; {RUN} --name home --restart always -v $PWD/home:/data {image}; echo row > home/rows
            {RUN} --name vpn --restart always busybox sleep 1000
            {RUN} --name client --restart always --network container:vpn busybox sleep 1000
            docker rm -f vpn; {RUN} --name vpn --restart always busybox sleep 1000
        """)
        old.night()
    lose_everything(site)

    with shared_server(site) as new, standing_in(new.engine.name):
        assert "home cannot be created" in new.run(RESTORE, 1)
        assert "The container home is not fully restored yet" in new.night(code=1)
        with running_registry(tmp_path, port=5000):
            new.run(RESTORE)
        new.night()
        new.run(f"{RESTORE} --start")
        assert len(new.run("docker ps -q").split()) == 3
    (site / "home").rename(site / "lost/again")

    with shared_server(site) as third, standing_in(third.engine.name), running_registry(tmp_path, port=5000):
        third.run(f"{RESTORE} --start")
        assert third.run("docker exec home cat /data/rows; docker exec client true") == "row\n"


def test_a_container_on_a_network_of_the_swarm_is_created_once_there_is_a_swarm(site: Path) -> None:
    swarm = "docker swarm init --advertise-addr 127.0.0.1"
    with shared_server(site) as old:
        old.run(f"restic init; {swarm}; docker network create -d overlay --attachable public")
        old.run(f"{RUN} --name proxy --restart always --network public busybox sleep 1000")
        old.night()
    lose_everything(site)

    with shared_server(site) as new:
        assert "It needs the network public" in new.run(f"{RESTORE} --start", 1)
        assert "is restored, and runs" in new.run(f"{swarm}; {RESTORE} --start")
