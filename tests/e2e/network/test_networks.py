"""Networks: published ports, names, user-defined networks, connect and disconnect."""

import contextlib
import json
import socket

import pytest

from tests.support.commands.networks import address, serve
from tests.support.engine import Engine
from tests.support.network.neighbour_host import fetch_locally, neighbour, standing_in

pytestmark = pytest.mark.root


def test_a_published_port_answers_the_host_and_other_hosts(engine: Engine) -> None:
    """From loopback, the host's own address, and another machine; from none of them after the stop."""
    serve(engine, "web", "-p", "8080:80")
    with neighbour(engine) as outside:
        assert fetch_locally(engine, "http://127.0.0.1:8080/") == "page of web\n"
        assert fetch_locally(engine, f"http://{outside.address}:8080/") == "page of web\n"
        assert outside.fetch(f"http://{outside.address}:8080/") == "page of web\n"
        assert engine.out("port", "web") == "80/tcp -> 0.0.0.0:8080\n80/tcp -> [::]:8080"
        assert "0.0.0.0:8080->80/tcp" in engine.out("ps", "--format", "{{.Ports}}")
        engine.cli("stop", "-t", "0", "web")
        assert outside.fetch(f"http://{outside.address}:8080/") == ""
        assert fetch_locally(engine, "http://127.0.0.1:8080/") == ""
        engine.cli("start", "web")
        engine.wait_for(lambda: outside.fetch(f"http://{outside.address}:8080/") == "page of web\n")


def test_a_port_published_on_loopback_is_not_reachable_from_outside(engine: Engine) -> None:
    serve(engine, "web", "-p", "127.0.0.1:8081:80")
    with neighbour(engine) as outside:
        assert fetch_locally(engine, "http://127.0.0.1:8081/") == "page of web\n"
        assert outside.fetch(f"http://{outside.address}:8081/") == ""


def test_the_engine_can_choose_the_host_port(engine: Engine) -> None:
    """An ephemeral port, one for each exposed port with -P."""
    serve(engine, "web", "-p", "80")
    host_port = engine.out("port", "web", "80").splitlines()[0].rpartition(":")[2]
    assert 32768 <= int(host_port) <= 60999
    assert fetch_locally(engine, f"http://127.0.0.1:{host_port}/") == "page of web\n"
    engine.cli("run", "-d", "--name", "all", "-P", "--expose", "80", "--expose", "53/udp", "busybox", "sleep", "1000")
    assert {line.split(" ")[0] for line in engine.out("port", "all").splitlines()} == {"80/tcp", "53/udp"}


def test_an_ephemeral_port_that_another_program_holds_is_skipped(engine: Engine) -> None:
    """The log does not know of it, but the kernel does. The container gets another port without an error."""
    engine.cli("run", "-d", "--name", "before", "-p", "80", "busybox", "sleep", "1000")
    last = int(engine.out("port", "before", "80").splitlines()[0].rpartition(":")[2])
    with contextlib.ExitStack() as stack, standing_in(engine.name):
        for port in (last + 1, last + 2):
            listener = stack.enter_context(socket.socket())
            listener.bind(("0.0.0.0", port))
            listener.listen()
        engine.cli("run", "-d", "--name", "after", "-p", "80", "busybox", "sleep", "1000")
    host_ports = {int(line.rpartition(":")[2]) for line in engine.out("port", "after", "80").splitlines()}
    assert len(host_ports) == 1
    assert host_ports.isdisjoint({last, last + 1, last + 2})


def test_a_taken_port_fails_the_start_and_leaves_nothing(engine: Engine) -> None:
    """The response is 500 with Docker's message; the container stays created and can start when the port is free."""
    engine.cli("run", "-d", "--name", "first", "-p", "8082:80", "busybox", "sleep", "1000")
    engine.cli("create", "--name", "second", "-p", "8082:80", "busybox", "sleep", "1000")
    status, body = engine.request("POST", "/containers/second/start")
    assert status == 500
    assert "Bind for 0.0.0.0:8082 failed: port is already allocated" in json.loads(body)["message"]
    assert engine.json("/containers/second/json")["State"]["Status"] == "created"
    assert list(engine.json("/networks/bridge")["Containers"]) == [engine.json("/containers/first/json")["Id"]]
    engine.cli("rm", "-f", "first")
    engine.cli("start", "second")


def test_containers_reach_each_other_and_their_own_host(engine: Engine) -> None:
    """By address on the bridge, and by the host's published port (hairpin)."""
    serve(engine, "web", "-p", "8083:80")
    gateway = engine.json("/networks/bridge")["IPAM"]["Config"][0]["Gateway"]
    for url in (f"http://{address(engine, 'web')}/", f"http://{gateway}:8083/"):
        assert engine.out("run", "--rm", "busybox", "timeout", "5", "wget", "-qO-", url) == "page of web"
    assert engine.out("exec", "web", "timeout", "5", "wget", "-qO-", f"http://{gateway}:8083/") == "page of web"


@pytest.mark.slow
def test_container_names_resolve_on_a_user_defined_network(engine: Engine) -> None:
    """Name, alias, short id and names outside; on the default bridge there are no names."""
    network_id = engine.out("network", "create", "yard")
    assert len(network_id) == 64
    serve(engine, "web", "--network", "yard", "--network-alias", "www")
    short_id = engine.out("ps", "-q")
    for name in ("web", "www", short_id, "web.yard"):
        output = engine.out("run", "--rm", "--network", "yard", "busybox", "nslookup", "-type=a", name)
        assert address(engine, "web", "yard") in output, output
    # The static busybox resolves names only in `nslookup`, so the server is contacted by its resolved address.
    fetched = engine.out("run", "--rm", "--network", "yard", "busybox", "sh", "-c", "cat /etc/resolv.conf")
    assert "nameserver 127.0.0.11" in fetched
    assert "127.0.0.11" not in engine.out("run", "--rm", "busybox", "cat", "/etc/resolv.conf")


@pytest.mark.slow
def test_connect_and_disconnect_a_running_container(engine: Engine) -> None:
    """An interface appears and disappears, with its name on that network; `network inspect` lists it in the
    meantime."""
    engine.cli("network", "create", "yard")
    serve(engine, "web")
    links = "ls /sys/class/net | sort | tr '\\n' ' '"
    assert engine.out("exec", "web", "sh", "-c", links).split() == ["eth0", "lo"]
    engine.cli("network", "connect", "--alias", "other", "yard", "web")
    assert engine.out("exec", "web", "sh", "-c", links).split() == ["eth0", "eth1", "lo"]
    web_address = address(engine, "web", "yard")
    members = engine.json("/networks/yard")["Containers"]
    assert [member["Name"] for member in members.values()] == ["web"]
    assert members[engine.json("/containers/web/json")["Id"]]["IPv4Address"].startswith(web_address + "/")
    assert web_address in engine.out("run", "--rm", "--network", "yard", "busybox", "nslookup", "-type=a", "other")
    again = engine.cli("network", "connect", "yard", "web", check=False)
    assert "already exists in network yard" in again.stderr
    engine.cli("network", "disconnect", "yard", "web")
    assert engine.out("exec", "web", "sh", "-c", links).split() == ["eth0", "lo"]
    assert engine.json("/networks/yard")["Containers"] == {}


def test_networks_are_isolated_from_each_other(engine: Engine) -> None:
    """A container on one network cannot reach another network; `--internal` has no way out."""
    engine.cli("network", "create", "one")
    engine.cli("network", "create", "--internal", "two")
    serve(engine, "web", "--network", "one")
    url = f"http://{address(engine, 'web', 'one')}/"
    fetch = ("busybox", "sh", "-c", f"timeout 1 wget -qO- {url}; exit $?")
    assert engine.out("run", "--rm", "--network", "one", *fetch) == "page of web"
    assert engine.cli("run", "--rm", *fetch, check=False).returncode != 0
    assert engine.cli("run", "--rm", "--network", "two", *fetch, check=False).returncode != 0
    assert "default" not in engine.out("run", "--rm", "--network", "two", "busybox", "ip", "route")


def test_a_chosen_subnet_and_address(engine: Engine) -> None:
    """They are set by --subnet and --ip. Overlaps, and addresses in use or outside the subnet, are refused."""
    engine.cli("network", "create", "--subnet", "10.77.0.0/24", "--gateway", "10.77.0.254", "plan")
    engine.cli("run", "-d", "--name", "fixed", "--network", "plan", "--ip", "10.77.0.9", "busybox", "sleep", "1000")
    assert "inet 10.77.0.9/24" in engine.out("exec", "fixed", "ip", "addr", "show", "eth0")
    assert "default via 10.77.0.254" in engine.out("exec", "fixed", "ip", "route")
    overlap = engine.cli("network", "create", "--subnet", "10.77.0.0/16", "clash", check=False)
    assert "Pool overlaps with other one on this address space" in overlap.stderr
    refused = engine.cli("run", "--rm", "--network", "plan", "--ip", "10.77.0.9", "busybox", "true", check=False)
    assert "Address already in use" in refused.stderr
    assert engine.cli("run", "--rm", "--ip", "10.1.1.1", "busybox", "true", check=False).returncode == 125


@pytest.mark.slow
def test_a_new_network_with_the_same_name_does_not_replace_a_containers_removed_network(engine: Engine) -> None:
    """For a container that was connected to a network, another network with the same name does not
    replace it. For a container that never ran, it does."""
    engine.cli("network", "create", "yard")
    for name in ("old", "new"):
        engine.cli("create", "--name", name, "--network", "yard", "busybox", "true")
    engine.cli("start", "-a", "old")
    was = engine.json("/networks/yard")["Id"]
    engine.cli("network", "rm", "yard")
    engine.cli("network", "create", "yard")
    engine.cli("start", "-a", "new")
    refused = engine.cli("start", "old", check=False)
    assert f"network {was} not found" in refused.stderr
    engine.cli("network", "disconnect", "yard", "old")
    engine.cli("network", "connect", "yard", "old")
    engine.cli("start", "-a", "old")
    engine.cli("network", "rm", "yard")
    engine.cli("network", "disconnect", "yard", "old")
    assert engine.json("/containers/old/json")["NetworkSettings"]["Networks"] == {}


@pytest.mark.slow
def test_a_container_sharing_a_network_namespace_loses_the_interface_when_the_owner_exits(engine: Engine) -> None:
    """Only the next container gets the address."""
    engine.cli("network", "create", "--subnet", "10.78.0.0/24", "plan")
    fixed = ("--network", "plan", "--ip", "10.78.0.9")
    serve(engine, "web", *fixed)
    engine.cli("run", "-d", "--name", "shares", "--network", "container:web", "busybox", "sleep", "1000")
    assert engine.out("exec", "shares", "hostname") == engine.out("exec", "web", "hostname")
    assert "10.78.0.9" in engine.out("exec", "shares", "ip", "addr")
    engine.cli("kill", "web")
    assert "eth0" not in engine.out("exec", "shares", "ip", "addr")
    serve(engine, "next", *fixed)
    fetch = ("busybox", "wget", "-qO-", "http://10.78.0.9/")
    assert engine.out("run", "--rm", "--network", "plan", *fetch) == "page of next"


def test_a_repeated_inspection_follows_the_owner_of_a_shared_network(engine: Engine) -> None:
    for name, network in (("first", "none"), ("second", "container:first"), ("third", "container:second")):
        engine.cli("run", "-d", "--name", name, "--network", network, "busybox", "sleep", "1000")
    engine.json("/containers/third/json")
    engine.cli("rm", "-f", "second")
    assert engine.json("/containers/third/json") == engine.json("/containers/third/json?size=0")


def test_an_interface_without_an_ipv6_network_has_ipv6_off_whatever_the_default(engine: Engine) -> None:
    engine.cli("network", "create", "--driver=macvlan", "-o", "parent=docker0", "--subnet=10.77.0.0/24", "direct")
    for network in ("bridge", "direct"):
        run = ("run", "--rm", f"--network={network}", "--sysctl=net.ipv6.conf.default.disable_ipv6=0", "busybox")
        assert engine.out(*run, "cat", "/proc/sys/net/ipv6/conf/eth0/disable_ipv6") == "1"


def test_a_sysctl_for_all_interfaces_does_not_turn_on_ipv6_in_an_ipv4_network(engine: Engine) -> None:
    run = ("run", "--rm", "--sysctl=net.ipv6.conf.all.disable_ipv6=0", "busybox")
    assert engine.out(*run, "cat", "/proc/sys/net/ipv6/conf/eth0/disable_ipv6") == "1"


def test_a_container_on_the_network_of_another_has_no_sandbox_but_can_set_sysctls(engine: Engine) -> None:
    owner = engine.out("run", "-d", "busybox", "sleep", "1000")
    options = (f"--network=container:{owner}", "--sysctl=net.core.somaxconn=77")
    guest = engine.out("run", "-d", *options, "busybox", "sleep", "1000")
    assert engine.out("exec", owner, "cat", "/proc/sys/net/core/somaxconn") == "77"
    settings = engine.json(f"/containers/{guest}/json")["NetworkSettings"]
    assert (settings["SandboxID"], settings["SandboxKey"]) == ("", "")


def test_a_network_in_use_cannot_be_removed(engine: Engine) -> None:
    engine.cli("network", "create", "yard")
    assert "network with name yard already exists" in engine.cli("network", "create", "yard", check=False).stderr
    engine.cli("run", "-d", "--name", "tenant", "--network", "yard", "busybox", "sleep", "1000")
    status, body = engine.request("DELETE", "/networks/yard")
    assert (status, b"has active endpoints" in body, b"tenant" in body) == (403, True, True)
    engine.cli("rm", "-f", "tenant")
    engine.cli("network", "rm", "yard")
    assert engine.request("GET", "/networks/yard")[0] == 404
    assert engine.in_namespace("ip", "-o", "link").stdout.count(": br-") == 0


def test_host_and_none(engine: Engine) -> None:
    """The host's interfaces, or only loopback."""
    assert "docker0" in engine.out("run", "--rm", "--network", "host", "busybox", "ip", "link")
    assert engine.out("run", "--rm", "--network", "none", "busybox", "ls", "/sys/class/net") == "lo"


def test_a_container_on_two_networks(engine: Engine) -> None:
    """One interface on each, one default route."""
    engine.cli("network", "create", "one")
    engine.cli("network", "create", "two")
    engine.cli("run", "-d", "--name", "both", "--network", "one", "--network", "two", "busybox", "sleep", "1000")
    output = engine.out("exec", "both", "ip", "-o", "-4", "addr")
    assert address(engine, "both", "one") in output
    assert address(engine, "both", "two") in output
    assert engine.out("exec", "both", "ip", "route").count("default") == 1


@pytest.mark.slow
@pytest.mark.parametrize("option", ["inhibit_ipv4=true", "gateway_mode_ipv4=isolated"])
def test_a_network_without_a_gateway_gives_all_addresses_to_containers(engine: Engine, option: str) -> None:
    options = ("--internal", "--subnet", "192.168.135.0/31", "-o", f"com.docker.network.bridge.{option}")
    engine.cli("network", "create", *options, "pair")
    serve(engine, "one", "--network", "pair")
    assert engine.out("run", "--network", "pair", "busybox", "wget", "-qO-", "http://one/") == "page of one"


def test_a_request_may_name_one_network_by_its_id_and_by_its_name(engine: Engine) -> None:
    """Watchtower creates containers so."""
    network = engine.out("network", "create", "--subnet", "172.30.0.0/29", "--ip-range", "172.30.0.1/32", "watched")
    endpoints = {"watched": {"IPAMConfig": {"IPv4Address": "172.30.0.2"}}}
    body = {"Image": "busybox", "Cmd": ["sleep", "99"], "MacAddress": "02:42:ac:11:00:42"}
    settings = {"HostConfig": {"NetworkMode": network}, "NetworkingConfig": {"EndpointsConfig": endpoints}}
    engine.post("/v1.25/containers/create?name=web", body | settings)
    engine.post("/containers/web/start")
    (joined,) = engine.json("/containers/web/json")["NetworkSettings"]["Networks"].values()
    assert (joined["IPAddress"], joined["MacAddress"]) == ("172.30.0.2", "02:42:ac:11:00:42")
    assert joined["IPAMConfig"] == {"IPv4Address": "172.30.0.2"}


@pytest.mark.slow
def test_published_ports_follow_the_default_route(engine: Engine) -> None:
    engine.cli("network", "create", "--internal", "inner")
    engine.cli("network", "create", "best")
    engine.cli("network", "create", "-o", "com.docker.network.bridge.host_binding_ipv4=127.0.0.2", "local")
    serve(engine, "web", "--network", "inner", "-p", "8080:80")
    everywhere = ["127.0.0.1", "127.0.0.2", "[::1]"]

    def after(*command: str) -> list[str]:
        engine.cli(*command, "web")
        answering = [host for host in everywhere if fetch_locally(engine, f"http://{host}:8080/")]
        assert bool(answering) == bool(engine.out("port", "web"))
        return answering

    assert after("inspect") == []
    assert after("network", "connect", "bridge") == everywhere
    assert after("network", "connect", "best") == everywhere
    assert after("network", "disconnect", "best") == everywhere
    assert after("network", "connect", "local") == everywhere
    assert after("network", "disconnect", "bridge") == ["127.0.0.2"]
    with standing_in(engine.name), socket.create_server(("127.0.0.1", 8080)):
        assert "8080" in engine.cli("network", "connect", "best", "web", check=False).stderr
    assert after("inspect") == ["127.0.0.2"]
    assert after("network", "disconnect", "local") == []
    assert after("network", "connect", "best") == everywhere
    assert after("stop", "-t0") == []


@pytest.mark.slow
def test_names_and_files_follow_a_connect_and_a_disconnect(engine: Engine) -> None:
    """Also for a container that began on the default bridge, which has no names."""
    engine.cli("network", "create", "front")
    serve(engine, "web", "--network", "front")
    serve(engine, "client")
    engine.cli("exec", "client", "sh", "-c", "echo 10.9.9.9 mine >>/etc/hosts")
    files = ("exec", "client", "cat", "/etc/hosts", "/etc/resolv.conf")
    before = engine.out(*files)
    engine.cli("network", "connect", "front", "client")
    assert address(engine, "web", "front") in engine.out("exec", "client", "nslookup", "-type=a", "web.")
    assert f"{address(engine, 'client', 'front')}\tclient" in engine.out(*files)
    engine.cli("network", "disconnect", "front", "client")
    assert engine.out(*files) == before
    engine.cli("exec", "client", "sh", "-c", "echo nameserver 10.9.9.9 >>/etc/resolv.conf")
    engine.cli("network", "connect", "front", "client")
    assert engine.out(*files).endswith("nameserver 10.9.9.9")


def test_a_name_follows_a_rename(engine: Engine) -> None:
    engine.cli("network", "create", "front")
    serve(engine, "web", "--network", "front", "--hostname", "blue", "--network-alias", "kept")
    serve(engine, "green", "--network", "front")
    engine.cli("rename", "web", "old")
    engine.cli("rename", "green", "web")
    pages = engine.out("exec", "old", "wget", "-qO-", "web", "old", "kept").splitlines()
    assert pages == ["page of green", "page of blue", "page of blue"]
    assert "web" not in engine.json("/containers/old/json")["NetworkSettings"]["Networks"]["front"]["DNSNames"]


def test_a_default_route_of_the_container_itself_is_never_replaced(engine: Engine) -> None:
    engine.cli("network", "create", "--internal", "--subnet", "10.72.0.0/24", "vpn")
    serve(engine, "web", "--network", "vpn", "--cap-add", "NET_ADMIN")
    engine.cli("exec", "web", "ip", "route", "add", "default", "via", "10.72.0.9")
    assert "failed to set gateway: file exists" in engine.cli("network", "connect", "bridge", "web", check=False).stderr
    assert "eth1" not in engine.out("exec", "web", "ip", "link")
    engine.cli("exec", "web", "ip", "route", "del", "default", "via", "10.72.0.9")
    engine.cli("network", "connect", "bridge", "web")


@pytest.mark.slow
def test_each_address_family_has_a_default_route(engine: Engine) -> None:
    engine.cli("network", "create", "--subnet", "10.71.0.0/24", "a")
    for name in ("b", "c"):
        ipam = {"Config": [{"Subnet": f"fd71:{name}::/64"}]}
        engine.post("/networks/create", {"Name": name, "EnableIPv4": False, "EnableIPv6": True, "IPAM": ipam})

    def gateways() -> list[str]:
        routes = engine.out("exec", "web", "sh", "-c", "ip route; ip -6 route").splitlines()
        return [route.split()[2] for route in routes if route.startswith("default")]

    serve(engine, "web", "--network", "a", "--network", "c")
    assert gateways() == ["10.71.0.1", "fd71:c::1"]
    engine.cli("network", "connect", "b", "web")
    assert gateways() == ["10.71.0.1", "fd71:b::1"]
    engine.cli("network", "disconnect", "b", "web")
    assert gateways() == ["10.71.0.1", "fd71:c::1"]


@pytest.mark.slow
def test_neighbours_reach_a_fixed_ipv6_address_at_once_in_its_next_container(engine: Engine) -> None:
    engine.cli("network", "create", "--ipv6", "--subnet", "fd72::/64", "six")
    serve(engine, "client", "--network", "six")
    serve(engine, "old", "--network", "six", "--ip6", "fd72::9")
    engine.cli("exec", "client", "ping", "-c", "1", "fd72::9")
    engine.cli("rm", "-f", "old")
    serve(engine, "new", "--network", "six", "--ip6", "fd72::9")
    engine.cli("exec", "client", "ping", "-c", "1", "fd72::9")
