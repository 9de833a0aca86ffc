"""The tunnels between two engines, over IPv4 and IPv6. Encryption needs WireGuard, which the trial `guest` has."""

import select
import socket

import pytest

from engine.drivers.linux.network.overlay.wireguard import wireguard_family
from tests.support.network.neighbour_host import standing_in
from tests.support.network.packets import ALL_PROTOCOLS
from tests.support.services import (
    OUTSIDE,
    OUTSIDE6,
    WEB6,
    add_client,
    add_ipv6,
    address6,
    ask,
    container,
    create,
    remove_all,
    running,
)
from tests.support.swarm import running_hosts

pytestmark = pytest.mark.root
SO_RCVBUFFORCE = 33


@pytest.mark.slow
@pytest.mark.parametrize(("version", "encrypted"), [(4, True), (6, True), (6, False)])
def test_overlay_and_mesh_pass_the_switch_in_the_clear_unless_they_are_encrypted(version: int, encrypted: bool) -> None:
    """The second node has only one family."""
    if encrypted and not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    with running_hosts(2) as hosts:
        manager, worker = hosts.engines
        for engine in hosts.engines:
            engine.load_busybox()
        add_client(hosts)
        add_ipv6(hosts)
        worker.in_namespace("ip", "-4" if version == 6 else "-6", "address", "flush", "eth0", "scope", "global")
        four, six = hosts.address(manager), address6(hosts, manager)
        address = f"[{six}]:2377" if version == 6 else four
        manager.cli("swarm", "init", "--advertise-addr", address)
        worker.cli("swarm", "join", "--token", manager.out("swarm", "join-token", "-q", "worker"), address)
        manager.cli("swarm", "update", "--dispatcher-heartbeat", "10m")
        manager.request("DELETE", "/networks/ingress")
        for network in (["net"], ["--ingress", "ingress"]):
            manager.cli("network", "create", "-d", "overlay", *(["--opt=encrypted"] if encrypted else []), *network)
        script = f"yes confidential | head -999 | xargs > /tmp/file; {WEB6}"  # several full packets
        create(manager, "web", "--network=net", "--constraint=node.role==worker", "-p", "8080:80", script=script)
        create(manager, "client", "--network=net", "--constraint=node.role==manager")
        running(manager, "web", 1)
        fetch = ("exec", container(*running(manager, "client", 1)), "timeout", "30", "wget", "-qO-", "web/file")
        with standing_in(hosts.switch):
            tap, seen = socket.socket(socket.AF_PACKET, socket.SOCK_RAW), b""
        with tap:
            tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
            tap.bind(("port2", ALL_PROTOCOLS))
            manager.wait_for(lambda: manager.out(*fetch, check=False).count("confidential") == 999)
            for entry, client in ((four, OUTSIDE), (six, OUTSIDE6)):
                manager.wait_for(lambda: client in "".join(ask(hosts.switch, entry, 8080)))
                manager.wait_for(lambda: len(ask(hosts.switch, entry, 8080, "/file")) == 999)
            manager.wait_for(lambda: ask(manager.name, "::1", 8080))
            while select.select([tap], [], [], 0)[0]:
                seen += tap.recv(1 << 16)
        assert not encrypted or (4790).to_bytes(2) * 2 in seen
        assert (b"confidential" in seen) != encrypted
        remove_all(manager, manager, worker)
