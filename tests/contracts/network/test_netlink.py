"""A container with NET_ADMIN can address the netlink sockets that the engine opens in its namespace."""

from __future__ import annotations

import errno
import socket
import struct

import pytest
from pyroute2.netlink import NLMSG_ERROR

from engine.drivers.linux.network.netlink import links, transport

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
