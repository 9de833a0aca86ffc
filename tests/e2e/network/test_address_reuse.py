"""An address that is used again leads to its new container at once, and only as far as that container allows."""

import socket

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.engine import Engine
from tests.support.network.internet import socket_of
from tests.support.network.neighbour_host import OUTSIDE_ADDRESS, neighbour, standing_in

pytestmark = [pytest.mark.root, pytest.mark.slow]
SUBNETS = ("--ipv6", "--subnet", "10.61.0.0/24", "--subnet", "fd00:61::/64")


def run(engine: Engine, name: str, *options: str) -> int:
    """Start a container on the network `reused`, and return its pid."""
    engine.cli("run", "-d", "--name", name, "--network", "reused", *options, "busybox", "sleep", "600")
    return int(engine.json(f"/containers/{name}/json")["State"]["Pid"])


def test_neighbours_learn_the_new_mac_address(engine: Engine) -> None:
    engine.cli("network", "create", *SUBNETS, "reused")
    run(engine, "client")
    for mac_address in ("02:00:00:00:00:0a", "02:00:00:00:00:0b", "02:00:00:00:00:0c"):
        run(engine, "server", "--mac-address", mac_address)
        for address in ("10.61.0.3", "fd00:61::3"):
            ping = ("busybox", "ping", "-c", "1", "-W", "4", address)
            engine.cli("exec", "client", *ping[1:])
            engine.in_namespace(*ping)
        engine.cli("rm", "-f", "server")


def test_the_peers_of_a_container_cannot_reach_the_next_one_with_its_address(engine: Engine) -> None:
    engine.cli("network", "create", *SUBNETS, "reused")
    with neighbour(engine) as outside:
        with standing_in(outside.name):
            peer = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        with peer:
            peer.settimeout(DEADLINE_S)
            peer.bind((OUTSIDE_ADDRESS, 5000))
            with socket_of(run(engine, "first"), socket.AF_INET, socket.SOCK_DGRAM) as first:
                first.settimeout(DEADLINE_S)
                first.bind(("10.61.0.2", 7000))
                first.sendto(b"hello", peer.getsockname())
                _, translated = peer.recvfrom(16)
                peer.sendto(b"reply", translated)
                assert first.recv(16) == b"reply"
            engine.cli("rm", "-f", "first")
            pid = run(engine, "second", "-p", "7001:7000/udp")
            with socket_of(pid, socket.AF_INET, socket.SOCK_DGRAM) as second:
                second.settimeout(DEADLINE_S)
                second.bind(("10.61.0.2", 7000))
                peer.sendto(b"by the old flow", translated)
                peer.sendto(b"published", (translated[0], 7001))
                assert second.recv(16) == b"published"
