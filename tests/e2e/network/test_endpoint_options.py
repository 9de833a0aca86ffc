"""Names and sysctls of single interfaces, and gateway modes."""

import json

import pytest

from tests.support.engine import Engine
from tests.support.images import BUSYBOX
from tests.support.network.neighbour_host import HOST_ADDRESS, neighbour

pytestmark = pytest.mark.root
NAME = "com.docker.network.endpoint.ifname"
SYSCTLS = "com.docker.network.endpoint.sysctls"


def read(engine: Engine, path: str) -> str:
    return engine.out("exec", "web", "cat", path)


def interfaces(engine: Engine) -> list[str]:
    return engine.out("exec", "web", "ls", "/sys/class/net").split()


@pytest.mark.slow
def test_an_interface_has_the_name_and_the_sysctls_that_its_endpoint_asked_for(engine: Engine) -> None:
    """At the start and when connecting; other interfaces are numbered as usual."""
    for name in ("one", "two", "three"):
        engine.cli("network", "create", name)
    option = f'name=two,driver-opt={NAME}=front,"driver-opt={SYSCTLS}=net.ipv4.conf.IFNAME.log_martians=1"'
    engine.cli("run", "-d", "--name", "web", "--network", "one", "--network", option, "busybox", "sleep", "1000")
    assert interfaces(engine) == ["eth0", "front", "lo"]
    assert read(engine, "/proc/sys/net/ipv4/conf/front/log_martians") == "1"
    assert read(engine, "/proc/sys/net/ipv4/conf/eth0/log_martians") == "0"
    rest = ("--driver-opt", f"{NAME}=back", "--driver-opt", f"{SYSCTLS}=net.ipv4.conf.IFNAME.forwarding=0")
    engine.cli("network", "connect", *rest, "three", "web")
    assert interfaces(engine) == ["back", "eth0", "front", "lo"]
    assert read(engine, "/proc/sys/net/ipv4/conf/back/forwarding") == "0"
    engine.cli("restart", "-t", "0", "web")
    assert interfaces(engine) == ["back", "eth0", "front", "lo"]
    assert read(engine, "/proc/sys/net/ipv4/conf/front/log_martians") == "1"


def test_a_custom_interface_name_reserves_only_that_name(engine: Engine) -> None:
    for name in ("one", "two", "three"):
        engine.cli("network", "create", name)
    networks = ("--network", f"name=one,driver-opt={NAME}=eth1", "--network", "two")
    engine.cli("run", "-d", "--name", "web", *networks, "busybox", "sleep", "1000")
    refused = engine.cli("network", "connect", "--driver-opt", f"{NAME}=eth0", "three", "web", check=False)
    assert 'to "eth0": file exists' in refused.stderr
    assert interfaces(engine) == ["eth0", "eth1", "lo"]


def test_an_interface_without_ipv6_gets_no_such_address(engine: Engine) -> None:
    engine.cli("network", "create", "--ipv6", "six")
    option = f"name=six,driver-opt={SYSCTLS}=net.ipv6.conf.IFNAME.disable_ipv6=1"
    engine.cli("run", "-d", "--name", "web", "-p", "8080:80", "--network", option, "busybox", "sleep", "1000")
    assert engine.json("/containers/web/json")["NetworkSettings"]["Networks"]["six"]["GlobalIPv6Address"] == ""
    assert "inet6" not in engine.out("exec", "web", "ip", "address", "show", "eth0")


def test_a_network_can_set_its_own_interface_name_prefix(engine: Engine) -> None:
    """The option is `container_iface_prefix`."""
    engine.cli("network", "create", "-o", "com.docker.network.container_iface_prefix=lan", "one")
    engine.cli("run", "-d", "--name", "web", "--network", "one", "busybox", "sleep", "1000")
    assert interfaces(engine) == ["lan0", "lo"]


def test_invalid_endpoint_options_are_refused(engine: Engine) -> None:
    """The response is 400 with Docker's message; if the kernel refuses a value, the start fails and leaves nothing."""
    engine.cli("network", "create", "one")

    def create(**options: str) -> tuple[int, str]:
        endpoint = {"DriverOpts": options}
        body = {"Image": "busybox", "Cmd": ["sleep", "9"], "HostConfig": {"NetworkMode": "one"},
                "NetworkingConfig": {"EndpointsConfig": {"one": endpoint}}}  # fmt: skip
        status, answer = engine.request("POST", "/containers/create?name=web", body)
        return status, json.loads(answer).get("message", "")

    status, message = create(**{SYSCTLS: "net.ipv4.conf.eth0.forwarding=1"})
    assert status == 400
    assert "unrecognised network interface sysctl 'net.ipv4.conf.eth0.forwarding=1'" in message
    assert create(**{NAME: "a" * 16})[0] == 400
    assert create(**{SYSCTLS: "net.ipv4.conf.IFNAME.no_such=1"})[0] == 201
    status, _ = engine.request("POST", "/containers/web/start")
    assert status in (400, 500)
    assert engine.json("/networks/one")["Containers"] == {}


@pytest.mark.slow
def test_a_routed_network_is_reached_at_its_own_addresses(engine: Engine) -> None:
    """Only at published ports. The host's port stays free for other programs."""
    mode = "com.docker.network.bridge.gateway_mode_ipv4=routed"
    engine.cli("network", "create", "--subnet", "10.88.0.0/24", "-o", mode, "plain")
    serve = "mkdir /www; echo hello > /www/index.html; httpd -h /www -p 81; httpd -f -h /www"
    place = ("--network", "plain", "--ip", "10.88.0.9")
    engine.cli("run", "-d", "--name", "web", *place, "-p", "8090:80", "busybox", "sh", "-c", serve)
    assert engine.out("port", "web") == "80/tcp -> 0.0.0.0:\n80/tcp -> [::]:"
    assert "PublicPort" not in engine.json("/containers/json")[0]["Ports"][0]
    engine.cli("run", "--rm", "-p", "8090:80", "busybox", "true")
    with neighbour(engine) as outside:
        outside.run("ip", "route", "add", "10.88.0.0/24", "via", HOST_ADDRESS)
        engine.wait_for(lambda: outside.fetch("http://10.88.0.9/") == "hello\n")
        assert outside.fetch("http://10.88.0.9:81/") == ""
        assert outside.fetch(f"http://{HOST_ADDRESS}:8090/") == ""
        assert outside.run(BUSYBOX, "ping", "-c", "1", "-W", "2", "10.88.0.9") == 0
        engine.kill()
        engine.start()
        assert outside.fetch("http://10.88.0.9/") == "hello\n"
    status, message = engine.request("POST", "/networks/create", {"Name": "x", "Options": {mode.split("=")[0]: "odd"}})
    assert (status, b"unknown gateway mode odd" in message) == (400, True)


@pytest.mark.slow
def test_a_network_can_set_the_host_address_for_published_ports(engine: Engine) -> None:
    """The option is `host_binding_ipv4`, which the address of a single port overrides."""
    option = "com.docker.network.bridge.host_binding_ipv4"
    engine.cli("network", "create", "-o", f"{option}=127.0.0.1", "near")
    engine.cli("run", "-d", "--name", "web", "--network", "near", "-p", "8091:80", "-p", "0.0.0.0:8092:80", "busybox",
               "sleep", "100")  # fmt: skip
    assert engine.out("port", "web").split("\n") == ["80/tcp -> 0.0.0.0:8092", "80/tcp -> 127.0.0.1:8091"]
    status, message = engine.request("POST", "/networks/create", {"Name": "x", "Options": {option: "nowhere"}})
    assert (status, b"invalid IP address" in message) == (400, True)
