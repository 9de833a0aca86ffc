"""The tracked flows of a released address or port are deleted, and no others."""

import gc
import socket
import subprocess
import tracemalloc
from collections.abc import Callable, Collection
from pathlib import Path

import pytest

from engine.aggregates.values.network.endpoints import PublishedPort
from engine.drivers.linux.network.netlink import conntrack, transport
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


@pytest.mark.parametrize("ports", [range(1, 4), range(1, 300)], ids=["few ports", "many ports"])
def test_the_flows_of_ports_are_deleted_without_keeping_all_flows_in_memory(ports: range) -> None:
    """Any container can fill the table, and a decoded flow takes many kilobytes."""
    used_ports = range(1, 1500)
    with own_network_namespace(), transport.open_socket(transport.NETFILTER) as netfilter:
        subprocess.run(["nft", TRACKING], check=True)
        Path("/proc/sys/net/netfilter/nf_conntrack_udp_timeout").write_text("3600")
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
            for port in used_ports:
                sock.sendto(b"", ("::ffff:127.0.0.1" if port % 100 != 1 else "::1", port))
        gc.enable()  # pyroute2's messages have cycles.
        tracemalloc.start()
        try:
            conntrack.forget_flows(netfilter, ports)
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        flows = tracked_flows() | tracked_flows(socket.AF_INET6)
    assert {port for *_, port in flows} == set(used_ports) - set(ports)
    assert peak_bytes < 10 << 20


def test_a_tcp_connection_to_the_same_port_stays_tracked() -> None:
    with own_network_namespace(), transport.open_socket(transport.NETFILTER) as netfilter:
        subprocess.run(["nft", TRACKING], check=True)
        with socket.create_server(("127.0.0.1", 53)), socket.create_connection(("127.0.0.1", 53)):
            conntrack.forget_flows(netfilter, [53])
            assert tracked_flows() == {("127.0.0.1", "127.0.0.1", 53)}


@pytest.mark.parametrize(
    ("host_ip", "left"), [("127.0.0.2", {"127.0.0.3", "::1"}), ("::1", {"127.0.0.2", "127.0.0.3"}), ("0.0.0.0", set())]
)
def test_a_udp_port_on_one_address_loses_only_the_flows_to_that_address(host_ip: str, left: set[str]) -> None:
    with own_network_namespace(), transport.open_socket(transport.NETFILTER) as netfilter:
        subprocess.run(["nft", TRACKING], check=True)
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
            for address in ("::ffff:127.0.0.2", "::ffff:127.0.0.3", "::1"):
                sock.sendto(b"", (address, 53))
        port = PublishedPort(host_ip=host_ip, host_port=53, container_port=53, protocol="udp")
        conntrack.forget_udp(netfilter, [port])
        flows = tracked_flows() | tracked_flows(socket.AF_INET6)
    assert {destination for _, destination, number in flows if number == 53} == left
