"""The tracked flows of a released address are deleted, and no others."""

from __future__ import annotations

import socket
import subprocess
from collections.abc import Callable, Collection

import pytest

from engine.drivers.linux.network.netlink import conntrack
from tests.support.network.netns import own_network_namespace, tracked_flows

pytestmark = pytest.mark.root
TRACKING = "table inet test { chain output { type filter hook output priority 0; ct state new; }; }"
FLOWS = {("127.0.0.2", "127.0.0.3"), ("127.0.0.3", "127.0.0.2"), ("127.0.0.4", "127.0.0.5"), ("::1", "::1")}


@pytest.mark.parametrize("forget", [conntrack.forget_addresses, conntrack.find_and_forget])
@pytest.mark.parametrize("released", [{"127.0.0.2"}, {"127.0.0.2", "127.0.0.5"}, {"127.0.0.9"}, {"::1"}, {"::2"}])
def test_only_the_flows_from_and_to_the_addresses_are_deleted(
    forget: Callable[[Collection[str]], None], released: set[str]
) -> None:
    with own_network_namespace():
        subprocess.run(["nft", TRACKING], check=True)
        for source, destination in FLOWS:
            with socket.socket(socket.AF_INET6 if ":" in source else socket.AF_INET, socket.SOCK_DGRAM) as sock:
                sock.bind((source, 0))
                sock.sendto(b"", (destination, 9))
        forget(released)
        flows = tracked_flows() | tracked_flows(socket.AF_INET6)
    left = {(source, destination) for source, destination, port in flows if port == 9}
    assert left == {flow for flow in FLOWS if released.isdisjoint(flow)}
