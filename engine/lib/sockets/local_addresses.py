"""Socket options for a host that has several addresses, or changing ones. Source: ip(7), RFC 3542."""

import ipaddress
import socket
import struct
from collections.abc import Sequence

_IP_PKTINFO = 8
_IP_FREEBIND = 15
_IPV4_INFO = struct.Struct("i4s4s")
"""The interface, the local address, and the destination, which differs from it in a broadcast."""
_IPV6_INFO = struct.Struct("16si")
"""The destination and the interface."""
CONTROL_BYTES = socket.CMSG_SPACE(_IPV6_INFO.size)
ControlMessage = tuple[int, int, bytes]


def allow_absent_address(sock: socket.socket) -> None:
    """Let a socket of either family bind an address that the host does not have now."""
    sock.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)


def report_destinations(sock: socket.socket) -> None:
    """Make `recvmsg` tell to which of the host's addresses each datagram was sent."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, _IP_PKTINFO, 1)


def reply_source(received: Sequence[ControlMessage]) -> tuple[ControlMessage, ...]:
    """Return the control messages with which `sendmsg` answers a datagram from the address that it was sent to.

    The host's routes choose the interface, unless the address is valid only on one link.
    """
    for level, kind, data in received:
        if (level, kind) == (socket.IPPROTO_IP, _IP_PKTINFO):
            _, local, _ = _IPV4_INFO.unpack(data)
            return ((level, kind, _IPV4_INFO.pack(0, local, b"")),)
        if (level, kind) == (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO):
            local, interface = _IPV6_INFO.unpack(data)
            address = ipaddress.IPv6Address(local)
            if not address.is_multicast:
                return ((level, kind, _IPV6_INFO.pack(local, interface if address.is_link_local else 0)),)
    return ()
