"""A container with NET_ADMIN can send to the netlink sockets in its namespace, and create any object there."""

import errno
import socket
import struct
import subprocess

import pytest
from pyroute2.netlink import NLM_F_CREATE, NLMSG_ERROR
from pyroute2.netlink.nfnetlink import nftsocket

from engine.drivers.interfaces.swarm import VipUpdate
from engine.drivers.linux.network.netlink import links, nftables, transport
from engine.drivers.linux.network.overlay import virtual_ips

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]
FORGED_ERROR = struct.pack("IHHIIiI12x", 36, NLMSG_ERROR, 0, 0, 0, -errno.EPERM, 16)


def send_forged_error(target: socket.socket) -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, target.proto) as forger:
        forger.sendto(FORGED_ERROR, target.getsockname())


@pytest.mark.parametrize("protocol", [transport.ROUTE, transport.NETFILTER])
def test_a_process_cannot_send_to_a_socket_of_the_engine(protocol: int) -> None:
    with transport.open_socket(protocol) as sock, pytest.raises(ConnectionRefusedError):
        send_forged_error(sock)


def test_a_message_that_arrived_before_the_socket_was_connected_is_ignored() -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, transport.ROUTE) as route:
        route.bind((0, 0))
        send_forged_error(route)
        transport.transact(route, [links.new_bridge("bridge")])
        send_forged_error(route)
        assert links.find(route, "bridge") is not None


def test_virtual_addresses_are_changed_beside_a_set_on_which_libnftables_crashes() -> None:
    old, new = {"10.0.1.100": ("10.0.1.2",)}, {"10.0.1.100": ("10.0.1.3",)}
    virtual_ips.install(old)
    table = nftables.Table(1, "ishmael_vips")
    unknown_expression = struct.pack("=BBIBB", 0, 4, 255, 1, 0)
    key = {"key_len": 4, "key_type": 7, "userdata": (("NFTNL_UDATA_SET_KEY_TYPEOF", unknown_expression),)}
    with transport.open_socket(transport.NETFILTER) as netfilter, open("/proc/thread-self/ns/net") as netns:
        creation = table.request(nftsocket.nft_set_msg, nftsocket.NFT_MSG_NEWSET, NLM_F_CREATE, name="odd", id=1, **key)
        transport.batch(netfilter, [creation])
        assert virtual_ips.update([VipUpdate(netns.fileno(), old, new)]) == [None]
        transport.batch(netfilter, [table.request(nftsocket.nft_set_msg, nftsocket.NFT_MSG_DELSET, name="odd")])
    assert "10.0.1.3" in subprocess.getoutput("nft list ruleset")
