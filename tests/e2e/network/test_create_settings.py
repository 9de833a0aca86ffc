"""Network settings in create requests, with a whole engine."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands.name_server import NAME_SERVER
from tests.support.engine import Engine, running_engine

pytestmark = pytest.mark.root


def create(engine: Engine, version: str = "", **fields: Any) -> dict[str, Any]:
    """Create and start a container. Return inspect's result."""
    body = {"Image": "busybox", "Cmd": ["sleep", "1000"], "StopTimeout": 0, **fields}
    status, answer = engine.request("POST", f"{version}/containers/create", body)
    assert status == 201, answer
    container_id = json.loads(answer)["Id"]
    status, answer = engine.request("POST", f"/containers/{container_id}/start")
    assert status == 204, answer
    inspected: dict[str, Any] = engine.json(f"{version}/containers/{container_id}/json")
    return inspected


@pytest.mark.slow
@pytest.mark.parametrize("mtu", [68, 1234, 1280, 9000])
def test_a_network_has_any_mtu_that_the_kernel_takes(engine: Engine, mtu: int) -> None:
    engine.cli("network", "create", "-o", f"com.docker.network.driver.mtu={mtu}", "small")
    read = engine.out("run", "--rm", "--network", "small", "busybox", "cat", "/sys/class/net/eth0/mtu")
    assert read == str(mtu)
    engine.cli("network", "rm", "small")


def test_a_small_mtu_and_ipv6_exclude_each_other(engine: Engine) -> None:
    result = engine.cli("network", "create", "--ipv6", "-o", "com.docker.network.driver.mtu=1234", "small", check=False)
    assert result.returncode != 0
    assert "too small for IPv6" in result.stderr
    assert "small" not in engine.out("network", "ls")


def test_an_empty_list_of_port_bindings_publishes_on_a_free_port(engine: Engine) -> None:
    inspected = create(engine, HostConfig={"PortBindings": {"80/tcp": []}})
    bindings = inspected["NetworkSettings"]["Ports"]["80/tcp"]
    assert bindings
    assert all(int(binding["HostPort"]) > 0 for binding in bindings)


def test_a_container_with_named_networks_does_not_join_the_default_network(engine: Engine) -> None:
    for name in ("t1", "t2"):
        engine.cli("network", "create", name)
    first = create(
        engine, NetworkingConfig={"EndpointsConfig": {"t1": {}}}, HostConfig={"PortBindings": {"80/tcp": []}}
    )
    assert list(first["NetworkSettings"]["Networks"]) == ["t1"]
    assert first["NetworkSettings"]["Ports"]["80/tcp"]
    two = create(engine, NetworkingConfig={"EndpointsConfig": {"t1": {"Aliases": ["two"]}, "t2": {}}})
    assert sorted(two["NetworkSettings"]["Networks"]) == ["t1", "t2"]
    assert engine.cli("exec", first["Id"], "nslookup", "two").returncode == 0
    engine.cli("restart", "-t", "0", first["Id"])
    assert list(engine.json(f"/containers/{first['Id']}/json")["NetworkSettings"]["Networks"]) == ["t1"]


@pytest.mark.parametrize("version", ["/v1.43", "/v1.44", "/v1.51"])
def test_the_container_wide_mac_address_applies_to_its_main_interface(engine: Engine, version: str) -> None:
    expected = "02:42:ac:11:00:99"
    inspected = create(engine, version, MacAddress=expected)
    assert inspected["NetworkSettings"]["Networks"]["bridge"]["MacAddress"] == expected
    assert inspected["Config"]["MacAddress"] == expected
    assert "MacAddress" not in engine.json(f"/v1.52/containers/{inspected['Id']}/json")["Config"]
    assert engine.out("exec", inspected["Id"], "cat", "/sys/class/net/eth0/address") == expected


def test_sysctls_of_eth0_are_set_for_older_clients(engine: Engine) -> None:
    sysctls = {"net.ipv4.conf.eth0.log_martians": "1"}
    inspected = create(engine, "/v1.47", HostConfig={"Sysctls": sysctls})
    assert engine.out("exec", inspected["Id"], "cat", "/proc/sys/net/ipv4/conf/eth0/log_martians") == "1"


@pytest.mark.slow
def test_a_name_server_on_an_internal_network_is_asked(engine: Engine) -> None:
    """`--dns` names a server that the container can reach, but the host cannot. Also after a restart of the engine."""
    engine.cli("network", "create", "--internal", "--subnet", "10.97.0.0/24", "inner")
    server = create(
        engine,
        HostConfig={"NetworkMode": "inner"},
        NetworkingConfig={"EndpointsConfig": {"inner": {"IPAMConfig": {"IPv4Address": "10.97.0.53"}}}},
    )
    asker = create(engine, HostConfig={"NetworkMode": "inner", "Dns": ["10.97.0.53"]})
    command = ["nsenter", "-t", str(server["State"]["Pid"]), "-n", sys.executable, "-c", NAME_SERVER]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as serving:
        try:
            assert serving.stdout is not None
            assert serving.stdout.readline() == "ready\n"
            assert "192.0.2.7" in engine.out("exec", asker["Id"], "nslookup", "x.example")
            engine.kill()
            engine.start()
            assert "192.0.2.7" in engine.out("exec", asker["Id"], "nslookup", "y.example")
        finally:
            serving.kill()


def test_the_network_list_accepts_a_trailing_slash(engine: Engine) -> None:
    assert {network["Name"] for network in engine.json("/v1.44/networks/")} >= {"bridge", "host", "none"}
    assert engine.json("/networks/") == engine.json("/networks")


def test_the_count_of_free_addresses_is_capped_at_64_bits(engine: Engine) -> None:
    engine.cli("network", "create", "--ipv6", "--subnet", "fd97::/48", "wide")
    status = engine.json("/networks/wide")["Status"]["IPAM"]["Subnets"]["fd97::/48"]
    assert status["DynamicIPsAvailable"] == 2**64 - 1


def test_a_container_on_the_host_network_gets_the_hosts_etc_hosts_entries(engine: Engine) -> None:
    """The container gets the host's file at its start. If it has additional names, it gets its own file."""
    command = ("run", "--rm", "--network", "host")
    assert engine.out(*command, "busybox", "cat", "/etc/hosts") == Path("/etc/hosts").read_text().rstrip("\n")
    assert "10.0.0.9\tother" in engine.out(*command, "--add-host", "other:10.0.0.9", "busybox", "cat", "/etc/hosts")


@pytest.mark.slow
def test_a_container_that_disables_ipv6_gets_no_ipv6_address() -> None:
    with running_engine("--ipv6", "--fixed-cidr-v6=fd98::/64") as engine:
        gateway = engine.out("run", "--rm", "--add-host", "hg:host-gateway", "busybox", "cat", "/etc/hosts")
        assert [line.split()[0] for line in gateway.splitlines() if line.endswith("hg")] == ["172.17.0.1", "fd98::1"]
        engine.cli("network", "create", "--ipv6", "--subnet", "fd97::/64", "six")
        for network in ("bridge", "six"):
            inspected = create(
                engine,
                HostConfig={
                    "Sysctls": {"net.ipv6.conf.all.disable_ipv6": "1"},
                    "NetworkMode": network,
                    "ExtraHosts": ["hg:host-gateway"],
                    "PortBindings": {"80/tcp": []},
                },
            )
            settings = inspected["NetworkSettings"]["Networks"][network]
            assert (settings["GlobalIPv6Address"], settings["IPv6Gateway"]) == ("", "")
            assert settings["IPAddress"]
            assert ":" not in engine.out("exec", inspected["Id"], "cat", "/etc/hosts")
            assert "inet6" not in engine.out("exec", inspected["Id"], "ip", "addr")
        lookup = engine.out("run", "--rm", "--network", "six", "busybox", "nslookup", inspected["Id"][:12])
        assert "fd97::" not in lookup
