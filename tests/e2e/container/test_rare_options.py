"""Options and combinations that few users need, and that must work as with dockerd."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.engine import Engine, running_engine
from tests.support.images import busybox_image

pytestmark = pytest.mark.root
SLEEP = ("busybox", "sleep", "1000")


@pytest.mark.parametrize("mode", ["default", "host"])
def test_a_container_with_its_network_disabled_has_only_loopback(engine: Engine, mode: str) -> None:
    body = {"Image": "busybox", "Cmd": ["ls", "/sys/class/net"], "NetworkDisabled": True}
    engine.post("/containers/create?name=one", body | {"HostConfig": {"NetworkMode": mode}})
    assert not {"eth0", "docker0"} & set(engine.out("start", "-a", "one").split())
    assert engine.json("/containers/one/json")["HostConfig"]["NetworkMode"] == ("none" if mode == "host" else "bridge")
    assert engine.request("POST", "/networks/bridge/connect", {"Container": "one"})[0] == 400


def test_a_stopped_container_can_be_connected_to_a_network_that_is_created_later(engine: Engine) -> None:
    engine.cli("create", "--name=one", "busybox", "ls", "/sys/class/net")
    engine.cli("network", "connect", "later", "one")
    assert "network later not found" in engine.cli("start", "one", check=False).stderr
    engine.cli("network", "create", "later")
    assert {"eth0", "eth1"} < set(engine.out("start", "-a", "one").split())


def test_an_exec_is_not_found_after_its_container_has_stopped(engine: Engine) -> None:
    engine.cli("run", "-d", "--name=one", *SLEEP)
    exec_id = engine.create_exec("one", "true")
    engine.cli("kill", "one")
    assert engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True})[0] == 404


def test_inspect_shows_the_default_ulimits_and_dockers_name_of_the_runtime() -> None:
    with running_engine("--default-ulimit=nofile=100:200", "--default-ulimit=core=0") as own:
        own.cli("create", "--name=one", "--ulimit=core=1", "busybox", "true")
        host = own.json("/containers/one/json")["HostConfig"]
        assert host["Ulimits"] == [{"Name": "core", "Soft": 1, "Hard": 1}, {"Name": "nofile", "Soft": 100, "Hard": 200}]
        info = own.json("/info")
        assert host["Runtime"] == info["DefaultRuntime"] == "runc"
        assert info["Runtimes"]["runc"]["path"] == (str(own.runc.path) if own.runc else "native")


@pytest.mark.slow
def test_link_local_addresses_are_set_at_start_and_connect(engine: Engine) -> None:
    for name in ("one", "two"):
        engine.cli("network", "create", name)
    flags = ("--link-local-ip=169.254.7.7", "--link-local-ip=fe80::77")
    engine.cli("run", "-d", "--name=one", "--network=one", *flags, *SLEEP)
    engine.cli("network", "connect", "--link-local-ip=169.254.8.8", "two", "one")
    assert {"169.254.7.7/16", "fe80::77/64", "169.254.8.8/16"} <= set(
        engine.out("exec", "one", "ip", "address").split()
    )


@pytest.mark.parametrize(
    ("endpoint", "message"),
    [
        ({"IPAMConfig": {"IPv4Address": "typo"}}, b"unable to parse IP"),
        ({"IPAMConfig": {"IPv4Address": "192.0.2.9"}}, b"no configured subnet contains IP address 192.0.2.9"),
        ({"IPAMConfig": {"IPv6Address": "::ffff:192.0.2.9"}}, b"invalid IPv6 address"),
        ({"IPAMConfig": {"LinkLocalIPs": ["169.253.0.1"]}}, b"invalid link-local IP address"),
        ({"MacAddress": "typo"}, b"invalid MAC address"),
    ],
)
def test_create_refuses_a_bad_endpoint(engine: Engine, endpoint: dict[str, Any], message: bytes) -> None:
    engine.post("/networks/create", {"Name": "net"})
    body = {"Image": "busybox", "NetworkingConfig": {"EndpointsConfig": {"net": endpoint}}}
    status, answer = engine.request("POST", "/containers/create", body)
    assert status == 400
    assert message in answer
    assert engine.json("/containers/json?all=1") == []


def test_answers_hold_only_ports_and_addresses_that_go_can_parse(engine: Engine) -> None:
    for ip_range in ("10.9.0.8", "10.9.0.0/255.255.255.0", "10.9.0.0/024"):
        ipam = {"Config": [{"Subnet": "10.9.0.0/16", "IPRange": ip_range}]}
        assert engine.request("POST", "/networks/create", {"Name": "net", "IPAM": ipam})[0] == 400
    host = {"PortBindings": {"80/tcp": [{"HostIp": "[::1]"}]}}
    engine.post("/containers/create?name=one", {"Image": "busybox", "ExposedPorts": {"80-81": {}}, "HostConfig": host})
    inspected = engine.json("/containers/one/json")
    assert list(inspected["Config"]["ExposedPorts"]) == ["80/tcp", "81/tcp"]
    assert inspected["HostConfig"]["PortBindings"]["80/tcp"][0]["HostIp"] == "::1"


def test_a_range_of_host_ports_gives_way_to_fixed_ports_and_to_programs(engine: Engine) -> None:
    listen = "import socket, sys; s = socket.create_server(('', 9001)); print(flush=True); sys.stdin.read()"
    command = ["nsenter", f"--net=/run/netns/{engine.name}", sys.executable, "-c", listen]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        assert program.stdout is not None
        assert program.stdout.readline()
        engine.cli("run", "-d", "--name=one", "-p9000-9005:80", "-p9000:81", *SLEEP)
    assert "0.0.0.0:9002" in engine.out("port", "one", "80")


def test_a_chain_of_shared_network_namespaces_uses_the_first_containers_etc_files(
    engine: Engine, tmp_path: Path
) -> None:
    engine.cli("run", "-d", "--name=first", "--hostname=pod", *SLEEP)
    engine.cli("run", "-d", "--name=second", "--network=container:first", *SLEEP)
    assert engine.out("run", "--name=third", "--network=container:second", "busybox", "cat", "/etc/hostname") == "pod"
    assert Path(engine.json("/containers/third/json")["HostnamePath"]).read_text() == "pod\n"
    engine.cli("cp", "third:/etc", str(tmp_path))
    assert (tmp_path / "etc/hostname").read_text() == "pod\n"
    engine.cli("rm", "-f", "first")
    engine.cli("cp", "third:/etc/hostname", str(tmp_path))


def test_an_exec_that_a_pause_refused_can_start_later(engine: Engine) -> None:
    engine.cli("run", "-d", "--name=one", *SLEEP)
    start = f"/exec/{engine.create_exec('one', 'true')}/start"
    engine.cli("pause", "one")
    assert engine.request("POST", start, {"Detach": True})[0] == 409
    engine.cli("unpause", "one")
    engine.post(start, {"Detach": True})


def test_an_image_without_an_os_field_runs(engine: Engine) -> None:
    image = busybox_image()
    image.config = json.dumps(json.loads(image.config) | {"os": ""}).encode()
    engine.request("POST", "/images/load", image.docker_archive("bare:latest"))
    engine.cli("run", "bare", "true")


def test_an_empty_home_variable_is_set_to_the_users_home(engine: Engine) -> None:
    assert "HOME=/root" in engine.out("run", "-e", "HOME=", "busybox", "env").split()


def test_ps_distinguishes_tasks_from_other_containers(engine: Engine) -> None:
    engine.cli("create", "--name=true", "--label=com.docker.swarm.task.id=x", "busybox")
    engine.cli("create", "--name=false", "busybox")
    for value in ("true", "false"):
        assert engine.out("ps", "-a", f"--filter=is-task={value}", "--format={{.Names}}") == value


def test_old_clients_see_id_and_host_name_as_aliases(engine: Engine) -> None:
    engine.cli("network", "create", "net")
    container_id = engine.out("create", "--network=net", "--hostname=pod", "busybox")
    networks = engine.json(f"/v1.44/containers/{container_id}/json")["NetworkSettings"]["Networks"]
    assert networks["net"]["Aliases"] == [container_id[:12], "pod"]
