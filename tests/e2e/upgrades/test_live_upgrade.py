"""An upgrade from a release while its containers run, and so its supervisor and its resolver.

`make trial NAME=upgrade` names the release's source tree in ISHMAEL_FORMER. The tests
share one host, and run in this order: the last one ends the former supervisor.
"""

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.e2e.upgrades.releases import FORMER
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.clients.in_container import run_client
from tests.support.engine import COMMAND_S, ROOT, Engine
from tests.support.guides import config_flag
from tests.support.network.internet import EVIL, NAME_SERVER, Internet, internet_around
from tests.support.network.neighbour_host import HOST_ADDRESS, Neighbour, standing_in
from tests.support.processes import content, resolvers
from tests.support.security.own_ids import BASE, OWN
from tests.support.security.user_namespaces import copy_of_etc

pytestmark = [
    pytest.mark.root,
    pytest.mark.real_processes,
    pytest.mark.skipif(not FORMER, reason="only `make trial NAME=upgrade` runs it"),
]

SERVE = "echo started; echo page > /www/index.html; exec httpd -f -h /www"
HEALTH = ("--health-cmd", "test ! -e /sick", "--health-interval", "500ms", "--health-retries", "1")
PROJECT = """
name: shop
services:
  app:
    image: busybox
    pull_policy: never
    init: true
    command: sh -c 'echo VERSION | tee -a /data/versions >> /config/versions; exec sleep 10000'
    volumes: [data:/data, ./config:/config]
  sidecar: {image: busybox, pull_policy: never, init: true, command: sleep 10000}
volumes:
  data:
"""
BLOG = "{name: blog, services: {app: {image: busybox, pull_policy: never, init: true, command: COMMAND}}}"


@dataclass
class Host:
    """An upgraded engine.

    Attributes:
        pids: Those of its containers before the upgrade, by name.
        helpers: The pids of the former supervisor and of its own children.
        project: The folder of the Compose project `shop`.
    """

    engine: Engine
    internet: Internet
    pids: dict[str, int]
    helpers: set[int]
    project: Path

    @property
    def read_only_socket(self) -> Path:
        return self.engine.root / "read-only.sock"

    def fetch(self, port: int) -> str:
        return Neighbour(self.internet.namespace).fetch(f"http://{HOST_ADDRESS}:{port}/")

    def has_former_supervisor(self) -> bool:
        return bool(self.helpers & set(self.engine.supervisors()))

    def why(self, name: str) -> str:
        return " ".join(self.engine.out("why", name).split())


def state(engine: Engine, name: str, field: str) -> str:
    return engine.out("inspect", "-f", f"{{{{.State.{field}}}}}", name)


def start_containers(engine: Engine) -> dict[str, int]:
    """Start the containers that live through the upgrade, and return their pids."""
    engine.cli("network", "create", "site")
    run = ("run", "-d", "--init", "--network", "site", "--name")
    engine.cli(*run, "web", "-p", "8090:80", "-v", "pages:/www", *HEALTH, "busybox", "sh", "-c", SERVE)
    engine.cli(*run, "client", "--restart", "always", "busybox", "sleep", "10000")
    engine.cli("run", "-d", "--init", "--name", "plain", "busybox", "sleep", "10000")
    engine.wait_for(lambda: state(engine, "web", "Health.Status") == "healthy")
    assert engine.out("exec", "client", "wget", "-qO-", "web") == "page"
    return {name: int(state(engine, name, "Pid")) for name in ("web", "client", "plain")}


def deploy(engine: Engine, project: Path, version: int) -> None:
    (project / "compose.yaml").write_text(PROJECT.replace("VERSION", str(version)))
    if version == 1:
        engine.cli("compose", "--project-directory", str(project), "up", "-d")
    else:
        engine.cli("upgrade", "--project-directory", str(project))
    engine.wait_for(lambda: versions(engine)[-1:] == [str(version)])


def versions(engine: Engine) -> list[str]:
    """Return the versions of `shop` that have written to its volume, and then those that have written to its folder."""
    return engine.out("exec", "shop-app-1", "cat", "/data/versions", "/config/versions", check=False).split()


def make_history(engine: Engine, project: Path) -> None:
    """Leave an updated project, a held-back version, a snapshot, and a removed container with its volume."""
    install_plugin(engine)
    install_cli_plugins(engine)
    deploy(engine, project, 1)
    deploy(engine, project, 2)
    blog = project / "blog.yaml"
    blog.write_text(BLOG.replace("COMMAND", "sleep 10000"))
    engine.cli("compose", "-f", str(blog), "up", "-d")
    blog.write_text(BLOG.replace("COMMAND", "sleep never"))
    assert engine.cli("upgrade", "-f", str(blog), check=False).returncode == 3
    engine.cli("run", "--rm", "-v", "notes:/notes", "busybox", "sh", "-c", "echo first > /notes/text")
    engine.post("/snapshots/create?of=notes&name=first")
    engine.cli("run", "--rm", "-v", "notes:/notes", "busybox", "sh", "-c", "echo second > /notes/text")
    script = "echo run >> /log; echo run >> /kept/log; cat /log /kept/log"
    engine.cli("run", "--name", "removed", "-v", "/kept", "busybox", "sh", "-c", script)
    engine.cli("rm", "-v", "removed")


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    folder, former = tmp_path_factory.mktemp("upgrade"), Path(FORMER).resolve()
    ids = f"ishmael:{BASE}:{1 << 20}\n"
    etc = copy_of_etc(folder / "etc", subuid=ids, subgid=ids)
    (etc / "resolv.conf").unlink(missing_ok=True)  # It may be a link to a file of the machine.
    (etc / "resolv.conf").write_text(f"nameserver {NAME_SERVER}\n")
    flags = (config_flag(folder), "--live-restore", "--upgrade-observation=1")
    with contextlib.closing(Engine(*flags, etc=etc)) as engine:
        engine.source = former
        engine.start()
        engine.load_busybox()
        with internet_around(engine) as internet:
            project = tmp_path_factory.mktemp("shop")
            make_history(engine, project)
            host = Host(engine, internet, start_containers(engine), set(engine.supervisors()), project)
            (resolver,) = resolvers(engine.exec_root)
            assert f"PYTHONPATH={former}:".encode() in content(resolver, "environ")
            assert all(bytes(former) in content(pid, "cmdline") for pid in host.helpers)

            subprocess.run([sys.executable, "-m", "engine", "dry-run", *engine.arguments], cwd=ROOT, check=True)
            engine.stop()
            assert host.fetch(8090) == "page\n"
            (folder / "daemon.json").write_text(json.dumps({"sockets": [{"path": str(host.read_only_socket)}]}))
            engine.source = ROOT
            engine.start()
            install_cli_plugins(engine)
            yield host
        assert "Traceback" not in engine.log.read_text()


def test_containers_keep_running(host: Host) -> None:
    engine = host.engine
    assert engine.out("exec", "client", "wget", "-qO-", "web") == "page"
    assert {name: int(state(engine, name, "Pid")) for name in host.pids} == host.pids
    assert host.has_former_supervisor()
    assert host.fetch(8090) == "page\n"
    assert engine.out("logs", "web") == "started"


def test_an_egress_list_holds_from_its_first_look_up(host: Host) -> None:
    """This comes early, because the engine soon replaces a resolver of another version."""
    script = f"wget -qO- stolen.example.org; wget -qO- {EVIL}; wget -qO- example.com; wget -qO- web"
    options = ("--name", "job", "--network", "site", "--security-opt", "egress=example.com:80")
    assert host.engine.out("run", *options, "busybox", "sh", "-c", script).split() == ["hello", "page"]
    assert not any(b"stolen" in query for query in host.internet.queries)
    assert f"tried to reach {EVIL}:80 once" in host.why("job")
    assert "tried to look up stolen.example.org" in host.why("job")
    assert host.engine.out("exec", "client", "wget", "-qO-", "example.org") == "hello"


def test_a_project_of_the_former_engine_is_upgraded_and_rolled_back(host: Host) -> None:
    engine = host.engine
    sidecar = state(engine, "shop-sidecar-1", "Pid")
    deploy(engine, host.project, 3)
    engine.wait_for(lambda: versions(engine) == ["1", "2", "3"] * 2)
    assert state(engine, "shop-sidecar-1", "Pid") == sidecar
    engine.cli("rollback", "--with-data", "shop")
    engine.wait_for(lambda: versions(engine) == ["1", "2", "2"] * 2)
    engine.cli("rollback", "--with-data", "shop")  # The former engine has made this upgrade.
    engine.wait_for(lambda: versions(engine) == ["1", "1"] * 2)


def test_a_version_that_the_former_engine_has_rolled_back_is_still_held_back(host: Host) -> None:
    pid = state(host.engine, "blog-app-1", "Pid")
    done = host.engine.cli("upgrade", "-f", str(host.project / "blog.yaml"), check=False)
    assert (done.returncode, "was rolled back before" in done.stdout) == (1, True), done
    assert state(host.engine, "blog-app-1", "Pid") == pid


def test_a_snapshot_of_the_former_engine_is_restored(host: Host) -> None:
    host.engine.cli("snapshot", "restore", "notes@first")
    assert host.engine.out("run", "--rm", "-v", "notes:/notes", "busybox", "cat", "/notes/text") == "first"


def test_a_removal_of_the_former_engine_is_undone(host: Host) -> None:
    host.engine.cli("undo", "removed")
    assert host.engine.out("start", "--attach", "removed").split() == ["run"] * 4


def test_the_next_boot_would_wait_for_the_disk_of_an_old_containers_bind(host: Host) -> None:
    assert "its binds are on the mounts /" in host.engine.replay("log").stdout


def test_health_checks_continue(host: Host) -> None:
    engine = host.engine
    for command, status in (("touch", "unhealthy"), ("rm", "healthy")):
        engine.cli("exec", "web", command, "/sick")
        engine.wait_for(lambda status=status: state(engine, "web", "Health.Status") == status)


def test_old_containers_follow_the_hosts_name_servers(host: Host) -> None:
    engine = host.engine
    with standing_in(engine.name), socket.socket(type=socket.SOCK_DGRAM) as name_server:
        name_server.bind((HOST_ADDRESS, 53))
        name_server.settimeout(COMMAND_S)
        (engine.covers["/etc"] / "resolv.conf").write_text(f"nameserver {HOST_ADDRESS}\n")
        for name in ("plain", "client"):
            engine.wait_for(lambda name=name: "the host's DNS settings changed" in host.why(name))
        engine.cli("exec", "-d", "client", "nslookup", "intranet.example")
        assert b"intranet" in name_server.recv(512)
    assert HOST_ADDRESS in engine.out("exec", "plain", "cat", "/etc/resolv.conf")


def test_a_container_gets_its_own_id_range_after_an_upgrade(host: Host) -> None:
    script = "cat /proc/self/uid_map /www/index.html; touch /www/new /new; stat -c %u /www/new /bin/busybox"
    output = host.engine.out("run", "--rm", *OWN, "-v", "pages:/www", "busybox", "sh", "-ec", script)
    assert output.split() == ["0", str(BASE), "65536", "page", "0", "0"]
    assert host.engine.out("exec", "web", "stat", "-c", "%u", "/www/new") == "0"


def test_idmap_works(host: Host, tmp_path: Path) -> None:
    os.chown(tmp_path, 1000, 1000)
    host.engine.cli("run", "--rm", "-v", f"{tmp_path}:/src:idmap", "busybox", "touch", "/src/new")
    assert [path.stat().st_uid for path in tmp_path.iterdir()] == [1000]


def test_a_read_only_socket_denies_and_names_the_container(host: Host) -> None:
    answer = run_client(host.engine, host.read_only_socket, "plain POST /containers/web/stop", "--name", "intruder")
    assert "does not allow container.stop" in answer
    assert "The container intruder was denied container.stop" in host.why("web")


def test_a_port_is_held_during_a_restart_after_an_upgrade(host: Host) -> None:
    options = ("--name", "slow", "--label", "ishmael.hold-ports=true", "-p", "8091:80", "--tmpfs", "/www")
    host.engine.cli("run", "-d", "--init", *options, "busybox", "sh", "-c", f"sleep 1; {SERVE}")
    host.engine.cli("restart", "slow")
    assert host.engine.in_namespace("curl", "-sS", "--noproxy", "*", "127.0.0.1:8091").stdout == "page\n"


def test_an_old_container_is_stopped_measured_and_restored(host: Host) -> None:
    engine = host.engine
    engine.cli("stop", "web")
    assert state(engine, "web", "ExitCode") == "143"
    assert "memory used" in host.why("web")
    engine.cli("rm", "web")
    engine.cli("volume", "rm", "pages")
    engine.cli("undo")
    engine.cli("undo")
    engine.cli("start", "web")
    engine.wait_for(lambda: host.fetch(8090) == "page\n")
    assert engine.out("logs", "web").split() == ["started", "started"]
    assert engine.out("exec", "web", "ls", "/www").split() == ["index.html", "new"]
    assert host.has_former_supervisor()


def test_the_supervisor_is_replaced_after_the_last_container(host: Host, tmp_path: Path) -> None:
    engine = host.engine
    engine.cli("stop", *engine.out("ps", "-q").split())
    engine.wait_for(lambda: not host.has_former_supervisor())
    engine.restart()
    engine.wait_for(lambda: state(engine, "client", "Status") == "running")
    os.chown(tmp_path, 1000, 1000)
    engine.cli("run", "--rm", *OWN, "-v", f"{tmp_path}:/src:idmap", "busybox", "touch", "/src/new")
    assert (tmp_path / "new").stat().st_uid == 1000
    assert engine.replay("verify").returncode == 0
