"""`--opt encrypted` between two engines. Needs WireGuard, which `make guest` has."""

from __future__ import annotations

import select
import socket

import pytest

from engine.drivers.linux.network.wireguard import wireguard_family
from tests.contracts.test_network_overlays import ALL_PROTOCOLS
from tests.support.neighbour_host import standing_in
from tests.support.services import WEB, container, create, remove_all, running
from tests.support.swarm import running_hosts

pytestmark = pytest.mark.root
SO_RCVBUFFORCE = 33


def test_nothing_of_an_encrypted_network_passes_the_switch_in_the_clear() -> None:
    """NET-31."""
    if not wireguard_family():
        pytest.skip("this kernel has no WireGuard")
    with running_hosts(2) as hosts:
        manager, worker = hosts.engines
        for engine in hosts.engines:
            engine.load_busybox()
        hosts.make_swarm(1)
        manager.cli("swarm", "update", "--dispatcher-heartbeat", "10m")
        manager.cli("network", "create", "-d", "overlay", "--opt", "encrypted", "net")
        for name, role in (("web", "worker"), ("client", "manager")):
            script = f"yes confidential | head -999 > /tmp/file; {WEB}"  # several full packets
            create(manager, name, "--network", "net", "--constraint", f"node.role=={role}", script=script)
        running(manager, "web", 1)
        fetch = ("exec", container(*running(manager, "client", 1)), "timeout", "30", "wget", "-qO-", "web/file")
        with standing_in(hosts.switch):
            tap, seen = socket.socket(socket.AF_PACKET, socket.SOCK_RAW), b""
        with tap:
            tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 16 << 20)
            tap.bind(("port1", ALL_PROTOCOLS))
            manager.wait_for(lambda: manager.out(*fetch, check=False).count("confidential") == 999)
            while select.select([tap], [], [], 0)[0]:
                seen += tap.recv(1 << 16)
        assert (4790).to_bytes(2) * 2 in seen
        assert b"confidential" not in seen
        remove_all(manager, manager, worker)
