"""Invalid requests for networks and volumes: Docker's codes and messages, and no half-created objects."""

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


def ask(engine: Engine, path: str, body: dict[str, Any]) -> tuple[int, str]:
    status, answer = engine.request("POST", path, body)
    return status, json.loads(answer).get("message", "") if answer else ""


@pytest.mark.slow
def test_a_small_subnet_is_exhausted_and_every_address_comes_back(engine: Engine) -> None:
    """A /30 has space for one container beside its gateway."""
    engine.cli("network", "create", "--subnet", "10.91.0.0/30", "small")
    for _ in range(3):
        engine.cli("run", "-d", "--name", "one", "--network", "small", "busybox", "sleep", "1000")
        engine.cli("create", "--name", "two", "--network", "small", "busybox", "sleep", "1000")
        status, message = ask(engine, "/containers/two/start", {})
        assert (status >= 400, "no available" in message) == (True, True), (status, message)
        assert len(engine.json("/networks/small")["Containers"]) == 1
        engine.cli("rm", "-f", "one", "two")


@pytest.mark.parametrize("subnet", ["10.92.0.0/33", "10.92.0/24", "nonsense", "10.92.0.1/24"])
def test_invalid_subnets_are_refused(engine: Engine, subnet: str) -> None:
    body = {"Name": "wrong", "IPAM": {"Config": [{"Subnet": subnet}]}}
    status, message = ask(engine, "/networks/create", body)
    assert (status, message.startswith("invalid network config:")) == (400, True)
    assert engine.request("GET", "/networks/wrong")[0] == 404


def test_an_empty_entry_asks_for_any_subnet_unless_it_has_a_gateway(engine: Engine) -> None:
    assert ask(engine, "/networks/create", {"Name": "any", "IPAM": {"Config": [{"Subnet": ""}]}})[0] == 201
    assert ask(engine, "/networks/create", {"Name": "wrong", "IPAM": {"Config": [{"Gateway": "10.92.0.1"}]}})[0] == 400


@pytest.mark.slow
def test_when_every_pool_is_in_use_the_next_network_is_refused(engine: Engine) -> None:
    """It can be created after a subnet was released."""
    networks = []
    while (answer := ask(engine, "/networks/create", {"Name": f"pool-{len(networks)}"}))[0] == 201 and len(
        networks
    ) < 100:
        networks.append(f"pool-{len(networks)}")
    assert answer == (400, "all predefined address pools have been fully subnetted")
    assert len(networks) > 10
    assert engine.request("GET", f"/networks/pool-{len(networks)}")[0] == 404
    assert engine.in_namespace("ip", "-o", "link").stdout.count(": br-") == len(networks)
    assert engine.request("DELETE", "/networks/pool-3")[0] == 204
    assert ask(engine, "/networks/create", {"Name": "next"})[0] == 201
    for name in (*networks[:3], *networks[4:], "next"):
        assert engine.request("DELETE", f"/networks/{name}")[0] == 204


def test_very_long_names_leave_nothing_behind(engine: Engine) -> None:
    """Accepted or refused, and the kernel has nothing that cannot be removed."""
    links = engine.in_namespace("ip", "-o", "link").stdout.count(": br-")
    name = "n" * 10_000
    status, _ = ask(engine, "/networks/create", {"Name": name})
    if status == 201:
        assert engine.request("DELETE", f"/networks/{name}")[0] == 204
    else:
        assert status == 400
    status, message = ask(engine, "/volumes/create", {"Name": name})
    assert message.endswith("file name too long")
    assert status == 500
    assert engine.in_namespace("ip", "-o", "link").stdout.count(": br-") == links
    assert name not in {volume["Name"] for volume in engine.json("/volumes")["Volumes"] or ()}


def test_invalid_network_connections_are_refused(engine: Engine) -> None:
    """Twice, to the host's network, to a missing network, of a missing container."""
    engine.cli("network", "create", "yard")
    engine.cli("run", "-d", "--name", "web", "--network", "yard", "busybox", "sleep", "1000")
    request = {"Container": "web"}
    assert ask(engine, "/networks/yard/connect", request)[0] == 403
    assert ask(engine, "/networks/host/connect", request)[0] == 400
    assert ask(engine, "/networks/nowhere/connect", request) == (404, "network nowhere not found")
    assert ask(engine, "/networks/yard/connect", {"Container": "nobody"}) == (404, "No such container: nobody")
    assert ask(engine, "/networks/yard/disconnect", {"Container": "nobody"})[0] == 404
    assert engine.request("DELETE", "/networks/yard")[0] == 403
    conflicting = {**request, "EndpointConfig": {"IPAMConfig": {"IPv4Address": "203.0.113.9"}}}
    engine.cli("network", "create", "--subnet", "10.93.0.0/24", "plan")
    status, message = ask(engine, "/networks/plan/connect", conflicting)
    assert (status, "203.0.113.9" in message) == (400, True)
    assert list(engine.json("/containers/web/json")["NetworkSettings"]["Networks"]) == ["yard"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"type": "nfs", "o": "addr=no-such-host.invalid", "device": ":/srv"}, "no such host"),
        ({"type": "nfs", "o": f"addr={'x' * 70}.example", "device": ":/srv"}, "no such host"),
        ({"type": "none", "o": "bind", "device": "/no/such/folder"}, "no such file or directory"),
        ({"type": "nonsense", "device": "nothing"}, "no such device"),
    ],
)
def test_volumes_that_can_not_be_mounted_fail_the_start_and_leave_nothing(
    engine: Engine, options: dict[str, str], message: str
) -> None:
    """As in Docker the volume is created, but the container is not started."""
    assert ask(engine, "/volumes/create", {"Name": "odd", "DriverOpts": options})[0] == 201
    engine.cli("create", "--name", "web", "-v", "odd:/data", "busybox", "sleep", "1000")
    status, answer = ask(engine, "/containers/web/start", {})
    assert (status >= 400, message in answer) == (True, True), (status, answer)
    assert engine.json("/containers/web/json")["State"]["Status"] == "created"
    assert str(engine.data_root / "volumes") not in Path("/proc/self/mountinfo").read_text()
    engine.cli("rm", "web")
    engine.cli("volume", "rm", "odd")


@pytest.mark.slow
@pytest.mark.parametrize("host", ["x" * 70 + ".example", "a..b"])
def test_server_names_that_are_invalid_in_dns_fail_with_no_such_host(engine: Engine, host: str) -> None:
    """A label is empty or has more than 63 bytes: log servers, registries, archives to import."""
    for driver, scheme in (("syslog", "udp://"), ("syslog", "tcp+tls://"), ("gelf", "tcp://"), ("fluentd", "")):
        config = {f"{driver}-address": f"{scheme}{host}:514"}
        request = {"Image": "busybox", "HostConfig": {"LogConfig": {"Type": driver, "Config": config}}}
        assert ask(engine, "/containers/create?name=web", request)[0] == 201
        status, message = ask(engine, "/containers/web/start", {})
        assert (status, message.endswith(f"lookup {host}: no such host")) == (500, True), message
        engine.cli("rm", "web")
    account = {"username": "ahab", "password": "x", "serveraddress": host}
    requests = [("/auth", account), (f"/images/create?fromSrc=http://{host}/a", None)]
    if ".." not in host:
        requests.append((f"/images/create?fromImage={host}:5000/app&tag=1", None))
    for path, body in requests:
        status, message = ask(engine, path, body)
        assert (status >= 400, f"lookup {host}: no such host" in message) == (True, True), message
    assert "Traceback" not in engine.log.read_text()


@pytest.mark.parametrize("name", ["docker0", "br-other"])
def test_a_bridge_belongs_to_one_network(engine: Engine, name: str) -> None:
    """Otherwise removing one network would remove the bridge of the other; this includes the default
    network."""
    options = {"Options": {"com.docker.network.bridge.name": name}}
    if name != "docker0":
        assert ask(engine, "/networks/create", {"Name": "first", **options})[0] == 201
    status, message = ask(engine, "/networks/create", {"Name": "second", **options})
    assert (status, message.endswith("networks have same bridge name")) == (403, True)
    assert engine.request("GET", "/networks/second")[0] == 404
    assert engine.out("run", "--rm", "busybox", "cat", "/sys/class/net/eth0/operstate") == "up"


def test_a_bridge_has_at_most_one_subnet_per_address_family(engine: Engine) -> None:
    body = {"Name": "two", "IPAM": {"Config": [{"Subnet": "10.93.0.0/24"}, {"Subnet": "10.94.0.0/24"}]}}
    assert ask(engine, "/networks/create", body) == (403, "bridge driver doesn't support multiple subnets")


@pytest.mark.parametrize("name", ["container", "container:web"])
def test_a_network_cannot_have_the_name_of_the_mode_container(engine: Engine, name: str) -> None:
    status, body = engine.request("POST", "/networks/create", {"Name": name})
    assert (status, b"is reserved" in body) == (403, True)


def test_an_unknown_type_in_a_filter_is_a_bad_request(engine: Engine) -> None:
    assert engine.request("GET", '/networks?filters={"type":["other"]}')[0] == 400
