"""A host with firewalls, its containers, and a neighbouring host that connects to them."""

import contextlib
import socket
from collections.abc import Iterator

from tests.support.network.echo import socket_in
from tests.support.network.firewall_host import FirewallHost
from tests.support.network.neighbour_host import HOST_ADDRESS, OUTSIDE_ADDRESS, neighbour, standing_in

WORKING = {"outgoing": True, "published": True, "sibling": True, "unpublished": False, "other network": False}


class Site:
    """A host with two containers on one network, a third on another, and a neighbouring host."""

    def __init__(self, host: FirewallHost, outside: str) -> None:
        self.host = host
        self.outside = f"/run/netns/{outside}"

    def start_containers(self) -> None:
        self.host.cli("network", "create", "--subnet", "172.30.0.0/24", "yard")
        for name, options in (
            ("web", ("--network", "yard", "--ip", "172.30.0.80", "-p", "8080:80")),
            ("sibling", ("--network", "yard")),
            ("other", ()),
        ):
            script = "httpd -p 81; exec httpd -f"
            self.host.cli("run", "-d", "--stop-signal", "KILL", "--name", name, *options, "busybox", "sh", "-c", script)

    def namespace_of(self, container: str) -> str:
        return f"/proc/{self.host.json(f'/containers/{container}/json')['State']['Pid']}/ns/net"

    def paths(self) -> dict[str, bool]:
        """Return which connections succeed."""
        sibling = self.namespace_of("sibling")
        return {
            "outgoing": connects(sibling, OUTSIDE_ADDRESS, 9000),
            "published": connects(self.outside, HOST_ADDRESS, 8080),
            "sibling": connects(sibling, "172.30.0.80", 81),
            "unpublished": connects(self.outside, "172.30.0.80", 81),
            "other network": connects(self.namespace_of("other"), "172.30.0.80", 81),
        }

    def wait_until_working(self) -> None:
        with contextlib.suppress(AssertionError):
            self.host.wait_for(lambda: self.paths() == WORKING, 30)
        assert self.paths() == WORKING

    def run(self, script: str) -> str:
        return self.host.in_namespace("sh", "-ec", script).stdout

    def firewall_warnings(self) -> list[str]:
        return [warning for warning in self.host.json("/info")["Warnings"] or () if "firewall" in warning]

    def tear_down(self) -> None:
        self.host.stop()
        result = self.host.maintain("teardown")
        assert (result.returncode, result.stderr) == (0, "")


def connects(namespace: str, address: str, port: int) -> bool:
    """The kernels answer, so the time limit does not depend on the machine's load."""
    with socket_in(namespace) as client:
        client.settimeout(0.2)
        return client.connect_ex((address, port)) == 0


@contextlib.contextmanager
def new_site() -> Iterator[Site]:
    """The engine is not started yet."""
    host = FirewallHost()
    try:
        host.in_namespace("sysctl", "-qe", "net.ipv4.ip_forward=0", "net.bridge.bridge-nf-call-iptables=1")
        with neighbour(host) as outside:
            outside.run("ip", "route", "add", "172.30.0.0/24", "via", HOST_ADDRESS)
            with standing_in(outside.name):
                server = socket.create_server((OUTSIDE_ADDRESS, 9000), backlog=4096)
            with server:
                yield Site(host, outside.name)
        assert not host.log.exists() or "Traceback" not in host.log.read_text()
    finally:
        print(host.log_tails())
        host.close()


def start(site: Site) -> None:
    site.host.start()
    site.host.load_busybox()
    site.start_containers()
