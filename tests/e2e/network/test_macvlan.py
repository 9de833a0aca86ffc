"""Containers directly on a physical network: macvlan on an interface of the host, and ipvlan if the kernel supports
it."""

import json

import pytest

from tests.support.engine import Engine
from tests.support.images import BUSYBOX
from tests.support.network.neighbour_host import HOST_ADDRESS, OUTSIDE_ADDRESS, Neighbour, neighbour

pytestmark = pytest.mark.root
SERVE = "mkdir /www; echo page of $(hostname) > /www/index.html; httpd -f -h /www"
ADDRESS = "198.51.100.20"
URL = f"http://{ADDRESS}/"


def on_the_wire(engine: Engine, *options: str) -> None:
    """Create a macvlan network on the cable to the neighbouring host, and a web server on it."""
    wire = ("--subnet", "198.51.100.0/24", "--gateway", OUTSIDE_ADDRESS, "-o", "parent=cable0")
    engine.cli("network", "create", "-d", "macvlan", *wire, *options, "wire")
    place = ("--network", "wire", "--ip", ADDRESS)
    engine.cli("run", "-d", "--name", "web", "--hostname", "web", *place, "busybox", "sh", "-c", SERVE)


def reached(engine: Engine, outside: Neighbour) -> None:
    engine.wait_for(lambda: outside.fetch(URL) == "page of web\n")


@pytest.mark.slow
def test_a_container_is_on_the_parent_network_with_its_own_addresses(engine: Engine) -> None:
    """Other hosts and other containers reach it, the latter by name; the host does not. The default route is
    the network's."""
    with neighbour(engine) as outside:
        on_the_wire(engine)
        reached(engine, outside)
        assert f"default via {OUTSIDE_ADDRESS}" in engine.out("exec", "web", "ip", "route")
        assert "mode bridge" in inside(engine, "web", "ip", "-d", "link", "show", "eth0")
        sibling = ("run", "--rm", "--network", "wire", "busybox")
        assert engine.out(*sibling, "wget", "-qO-", URL) == "page of web"
        assert ADDRESS in engine.out(*sibling, "nslookup", "-type=a", "web")
        settings = engine.json("/containers/web/json")["NetworkSettings"]
        assert (settings["Networks"]["wire"]["IPAddress"], settings["Ports"]) == (ADDRESS, {})
        mac = settings["Networks"]["wire"]["MacAddress"]
        assert mac in inside(engine, "web", "ip", "link", "show", "eth0")
        ping = (BUSYBOX, "ping", "-c", "1", "-W", "1", ADDRESS)
        assert engine.in_namespace(*ping, check=False).returncode != 0, "the kernel keeps the parent apart"
        clear_wire(engine)


def inside(engine: Engine, name: str, *command: str) -> str:
    """Return the output of the host's `ip` in a container's network namespace, because busybox's `ip` prints less."""
    pid = engine.json(f"/containers/{name}/json")["State"]["Pid"]
    return engine.in_namespace("nsenter", "-t", str(pid), "-n", *command).stdout


def clear_wire(engine: Engine) -> None:
    engine.cli("rm", "-f", "web")
    engine.cli("network", "rm", "wire")
    assert "cable0" in engine.in_namespace("ip", "link").stdout, "the host's interface stays"


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "output"), [("private", "private"), ("vepa", "vepa"), ("passthru", "passthru")])
def test_modes(engine: Engine, mode: str, output: str) -> None:
    with neighbour(engine) as outside:
        on_the_wire(engine, "-o", f"macvlan_mode={mode}")
        assert f"mode {output}" in inside(engine, "web", "ip", "-d", "link", "show", "eth0")
        reached(engine, outside)
        clear_wire(engine)


@pytest.mark.slow
def test_a_running_container_connects_and_disconnects_also_after_an_engine_restart(engine: Engine) -> None:
    with neighbour(engine) as outside:
        on_the_wire(engine)
        engine.cli("run", "-d", "--name", "other", "busybox", "sleep", "1000")
        engine.cli("network", "connect", "wire", "other")
        links = ("exec", "other", "ls", "/sys/class/net")
        assert engine.out(*links).split() == ["eth0", "eth1", "lo"]
        engine.kill()
        engine.start()
        reached(engine, outside)
        engine.cli("network", "disconnect", "wire", "other")
        assert engine.out(*links).split() == ["eth0", "lo"]
        assert engine.cli("exec", "other", "ping", "-c", "1", "-W", "2", HOST_ADDRESS).returncode == 0
        clear_wire(engine)


def test_a_disconnect_removes_an_interface_whose_address_the_container_has_changed(engine: Engine) -> None:
    with neighbour(engine):
        on_the_wire(engine)
        inside(engine, "web", "ip", "address", "flush", "eth0")
        inside(engine, "web", "ip", "address", "add", "198.51.100.21/24", "dev", "eth0")
        engine.cli("network", "disconnect", "wire", "web")
        assert "eth0" not in engine.out("exec", "web", "ls", "/sys/class/net").split()
        clear_wire(engine)


def refusal(engine: Engine, driver: str, **options: str) -> tuple[int, str]:
    body = {"Name": "refused", "Driver": driver, "Options": options}
    status, answer = engine.request("POST", "/networks/create", body)
    return status, json.loads(answer).get("message", "")


def links(engine: Engine) -> set[str]:
    return {link["ifname"] for link in json.loads(engine.in_namespace("ip", "-j", "link").stdout)}


def test_invalid_parents_and_modes_are_refused(engine: Engine) -> None:
    """Docker's message, and nothing is half created."""
    with neighbour(engine):
        before = links(engine)
        lo = "loopback interface is not a valid macvlan parent link"
        assert refusal(engine, "macvlan", parent="lo") == (400, lo)
        nowhere = "invalid subinterface vlan name nope, example formatting is eth0.10"
        assert refusal(engine, "macvlan", parent="nope") == (400, nowhere)
        status, message = refusal(engine, "macvlan", parent="nope.10")
        assert (status, message.startswith("failed to find master interface nope")) == (400, True)
        status, message = refusal(engine, "macvlan", parent="cable0.5000")
        assert (status, message) == (400, "vlan id must be between 1-4094, received: 5000")
        status, message = refusal(engine, "macvlan", parent="cable0", macvlan_mode="odd")
        assert (status, message.startswith("requested macvlan mode 'odd' is not valid")) == (400, True)
        assert links(engine) <= before, "what an earlier container had may have gone meanwhile"
        assert [network["Name"] for network in engine.json("/networks") if network["Driver"] == "macvlan"] == []
        on_the_wire(engine)
        status, message = refusal(engine, "macvlan", parent="cable0", macvlan_mode="passthru")
        assert (status, message.endswith("is already using parent interface cable0")) == (500, True)
        engine.cli("network", "create", "--driver=macvlan", "--subnet=10.88.3.0/24", "--opt=parent=cable0", "second")
        assert "10.88.3.2" in engine.out("run", "--rm", "--network=second", "busybox", "ip", "address")
        engine.cli("network", "rm", "second")
        clear_wire(engine)


def kernel_has(engine: Engine, kind: str) -> bool:
    result = engine.in_namespace("ip", "link", "add", "probe0", "link", "cable0", "type", kind, check=False)
    engine.in_namespace("ip", "link", "delete", "probe0", check=False)
    return result.returncode == 0


def test_ipvlan_where_the_kernel_has_it_and_a_clear_error_elsewhere(engine: Engine) -> None:
    with neighbour(engine) as outside:
        status, message = refusal(engine, "ipvlan", parent="cable0", ipvlan_mode="odd")
        assert (status, message.startswith("requested ipvlan mode 'odd' is not valid")) == (400, True)
        if not kernel_has(engine, "ipvlan"):
            status, message = refusal(engine, "ipvlan", parent="cable0")
            assert (status, message) == (501, "failed to create the network: this kernel has no ipvlan interfaces")
            return
        wire = ("--subnet", "198.51.100.0/24", "--gateway", OUTSIDE_ADDRESS, "-o", "parent=cable0")
        engine.cli("network", "create", "-d", "ipvlan", *wire, "wire")
        engine.cli("run", "-d", "--name", "web", "--hostname", "web", "--network", "wire", "--ip", ADDRESS,
                   "busybox", "sh", "-c", SERVE)  # fmt: skip
        reached(engine, outside)
        clear_wire(engine)


def test_a_vlan_interface_is_created_and_removed_with_its_network(engine: Engine) -> None:
    """`parent=cable0.10`; the neighbouring host receives the container's packets only on VLAN 10."""
    with neighbour(engine) as outside:
        vlan = ("link", "add", "link", "cable0", "name", "probe0", "type", "vlan", "id", "9")
        if engine.in_namespace("ip", *vlan, check=False).returncode:
            pytest.skip("this kernel has no VLAN interfaces")
        engine.in_namespace("ip", "link", "delete", "probe0")
        wire = ("--subnet", "198.18.10.0/24", "--gateway", "198.18.10.1", "-o", "parent=cable0.10")
        engine.cli("network", "create", "-d", "macvlan", *wire, "wire")
        engine.cli("run", "-d", "--name", "web", "--hostname", "web", "--network", "wire", "--ip", "198.18.10.20",
                   "busybox", "sh", "-c", SERVE)  # fmt: skip
        outside.run("ip", "link", "add", "link", "cable1", "name", "ten", "type", "vlan", "id", "10")
        outside.run("ip", "addr", "add", "198.18.10.1/24", "dev", "ten")
        outside.run("ip", "link", "set", "ten", "up")
        engine.wait_for(lambda: outside.fetch("http://198.18.10.20/") == "page of web\n")
        engine.kill()
        engine.start()
        assert outside.fetch("http://198.18.10.20/") == "page of web\n"
        assert "cable0.10" in engine.in_namespace("ip", "link").stdout
        clear_wire(engine)
        assert "cable0.10" not in engine.in_namespace("ip", "link").stdout


@pytest.mark.parametrize("driver", ["macvlan", "ipvlan"])
def test_a_network_without_a_parent_is_an_isolated_segment(engine: Engine, driver: str) -> None:
    """With a dummy interface as the parent, containers reach each other, also by name, but no other
    host."""
    with neighbour(engine):
        if not kernel_has(engine, driver):
            pytest.skip(f"this kernel has no {driver} interfaces")
        dummy = engine.in_namespace("ip", "link", "add", "probe1", "type", "dummy", check=False)
        if dummy.returncode:
            status, message = refusal(engine, driver)
            assert (status, "dummy" in message) == (501, True)
            pytest.skip("this kernel has no dummy interfaces")
        engine.in_namespace("ip", "link", "delete", "probe1")
        engine.cli("network", "create", "-d", driver, "wire")
        engine.cli("run", "-d", "--name", "web", "--hostname", "web", "--network", "wire", "busybox", "sh", "-c", SERVE)
        ask = ("run", "--rm", "--network", "wire", "busybox", "wget", "-qO-", "http://web/")
        engine.wait_for(lambda: engine.cli(*ask, check=False).stdout == "page of web\n")
        assert engine.cli("run", "--rm", "--network", "wire", "busybox", "ping", "-c1", "-W1", HOST_ADDRESS,
                          check=False).returncode  # fmt: skip
        engine.cli("rm", "-f", "web")
        engine.cli("network", "rm", "wire")
        assert "dummy" not in engine.in_namespace("ip", "-d", "link").stdout


@pytest.mark.parametrize(("mode", "flag"), [("l2", "bridge"), ("l2", "private"), ("l3", "vepa"), ("l3s", "bridge")])
def test_modes_of_ipvlan(engine: Engine, mode: str, flag: str) -> None:
    with neighbour(engine) as outside:
        if not kernel_has(engine, "ipvlan"):
            pytest.skip("this kernel has no ipvlan interfaces")
        wire = ("--subnet", "198.51.100.0/24", "-o", "parent=cable0", "-o", f"ipvlan_mode={mode}")
        engine.cli("network", "create", "-d", "ipvlan", *wire, "-o", f"ipvlan_flag={flag}", "wire")
        engine.cli("run", "-d", "--name", "web", "--hostname", "web", "--network", "wire", "--ip", ADDRESS,
                   "busybox", "sh", "-c", SERVE)  # fmt: skip
        assert f"mode {mode}" in inside(engine, "web", "ip", "-d", "link", "show", "eth0")
        assert flag in inside(engine, "web", "ip", "-d", "link", "show", "eth0")
        # In these modes the parent's host is a router, and nothing answers for the container on the physical network.
        if mode != "l2":
            outside.run("ip", "route", "replace", ADDRESS, "via", HOST_ADDRESS)
        reached(engine, outside)
        clear_wire(engine)


def test_a_start_names_the_parent_that_the_host_lacks(engine: Engine) -> None:
    engine.in_namespace("ip", "link", "add", "late0", "type", "veth", "peer", "name", "late1")
    engine.cli("network", "create", "-d", "macvlan", "-o", "parent=late0", "late")
    engine.in_namespace("ip", "link", "delete", "late0")
    failed = engine.cli("run", "--rm", "--network", "late", "busybox", "true", check=False)
    engine.cli("network", "rm", "late")
    assert "the host has no interface late0" in failed.stderr


def warnings(engine: Engine) -> str:
    conditions = json.loads(engine.request("GET", "/health")[1])["Conditions"]
    return " ".join(f"{found['Cause']}. {found['Remedy']}" for found in conditions if found["Kind"] == "shared_network")


@pytest.mark.slow
def test_a_warning_names_a_container_whose_parent_interface_was_created_again(engine: Engine) -> None:
    with neighbour(engine) as outside:
        on_the_wire(engine)
        reached(engine, outside)
        assert warnings(engine) == ""
    with neighbour(engine) as outside:
        engine.wait_for(lambda: "container web has lost its link to network wire" in warnings(engine))
        assert "restart web" in warnings(engine)
        engine.cli("restart", "-t", "0", "web")
        reached(engine, outside)
        engine.wait_for(lambda: warnings(engine) == "")


@pytest.mark.slow
def test_a_warning_names_a_container_whose_published_address_has_left_the_host(engine: Engine) -> None:
    address = "198.51.100.77"
    with neighbour(engine) as outside:
        engine.in_namespace("ip", "address", "add", f"{address}/24", "dev", "cable0")
        ports = ("-p", f"{address}:80:80", "-p", "127.0.0.2:80:80", "-p", "81:80")
        engine.cli("run", "-d", "--name", "web", "--hostname", "web", *ports, "busybox", "sh", "-c", SERVE)
        engine.in_namespace("ip", "address", "delete", f"{address}/24", "dev", "cable0")
        engine.wait_for(lambda: f"publishes ports on {address}, which the host does not have" in warnings(engine))
        engine.wait_for(lambda: address in engine.replay("why", "web").stdout)
        engine.in_namespace("ip", "address", "add", f"{address}/24", "dev", "cable0")
        engine.wait_for(lambda: outside.fetch(f"http://{address}/") == "page of web\n")
        engine.wait_for(lambda: warnings(engine) == "" and address not in engine.replay("why", "web").stdout)


def test_a_port_is_listed_only_while_a_bridge_has_the_default_route(engine: Engine) -> None:
    with neighbour(engine) as outside:
        engine.cli("network", "create", "-d", "macvlan", "--subnet", "10.77.0.0/24", "-o", "parent=cable0", "a-wire")
        engine.cli("network", "create", "yard")
        run = ("run", "-d", "--stop-signal", "KILL", "--hostname", "web", "--network", "a-wire")
        server = ("busybox", "sh", "-c", SERVE)
        created = engine.cli(*run, "--network", "yard", "--name", "web", "-p", "8080:80", *server)
        assert "No port is published, because the default route leads to the macvlan network a-wire" in created.stderr
        assert (engine.out("port", "web"), "->" in engine.out("ps")) == ("", False)
        engine.cli("network", "disconnect", "a-wire", "web")
        assert "8080" in engine.out("port", "web")
        engine.wait_for(lambda: outside.fetch(f"http://{HOST_ADDRESS}:8080/") == "page of web\n")

        endpoints = {"a-wire": {}, "yard": {"GwPriority": 1}}
        advised = engine.post(
            "/containers/create?name=advised",
            {
                "Image": "busybox",
                "Hostname": "web",
                "Cmd": server[1:],
                "HostConfig": {"NetworkMode": "a-wire", "PortBindings": {"80/tcp": [{"HostPort": "8081"}]}},
                "NetworkingConfig": {"EndpointsConfig": endpoints},
            },
        )
        assert advised["Warnings"] == []
        engine.cli("start", "advised")
        engine.wait_for(lambda: outside.fetch(f"http://{HOST_ADDRESS}:8081/") == "page of web\n")
        engine.cli("rm", "-f", "web", "advised")
        engine.cli("network", "rm", "a-wire", "yard")


def test_the_first_address_of_a_range_is_not_taken_for_the_router(engine: Engine) -> None:
    with neighbour(engine):
        wire = ("--subnet=198.51.100.0/24", "--ip-range=198.51.100.128/25", "--opt=parent=cable0")
        engine.cli("network", "create", "-d", "macvlan", *wire, "wire")
        assert "Gateway" not in engine.json("/networks/wire")["IPAM"]["Config"][0]
        routes = engine.out("run", "--rm", "--network", "wire", "busybox", "ip", "route")
        assert routes.split() == ["198.51.100.0/24", "dev", "eth0", "scope", "link", "src", "198.51.100.128"]
        engine.cli("network", "rm", "wire")
