"""The route that lets a packet arrive a second time, on the interface on which it came in.

With `filter-published-ports`, the first packet of a connection passes the host's input chains before it is translated.
nftables then sends a copy to `ADDRESSES`. The route to such an address has two eBPF programs, which hand the copy to
the receiving side of its original interface, with `MARK`. The route holds the programs, so they outlive the engine.

Owns: that route. Does not know: which packets are copied, and what happens at their second arrival (ruleset.py). All
functions work in the calling thread's namespace, and raise OSError.

Source: ip-route(8) (`encap bpf`), linux/lwtunnel.h, linux/bpf.h (struct __sk_buff).
"""

import ipaddress
import socket
from pathlib import Path

from pyroute2.netlink import NLM_F_CREATE, NLM_F_REPLACE, nla, nlmsg, rtnl
from pyroute2.netlink.rtnl.rtmsg import rtmsg

from engine.drivers.linux.network import bpf
from engine.drivers.linux.network.bpf import (
    ADD,
    CALL,
    EXIT,
    FRAME_POINTER,
    JUMP_UNLESS_EQUAL,
    LOAD_WORD,
    MOVE,
    MOVE_REGISTER,
    SKB_MARK,
    SKB_STORE_BYTES,
    STORE_BYTE,
    STORE_HALF_WORD,
    STORE_WORD,
)
from engine.drivers.linux.network.netlink import transport
from engine.lib.files import closing_fd

ADDRESSES = {"ip": "127.21.53.1", "ip6": "100::1535"}
"""The next hop of the copies, by family. No packet has these addresses. The second is for discarding (RFC 6666)."""
MARK = 0x15350001
LOOPBACK_INDEX = 1

_LOCAL_TABLE = 255
"""The kernel reads this table before those of any VPN."""
_ENCAP_BPF = 6
_TYPE_LWT_OUT, _TYPE_LWT_XMIT = 11, 12
_SKB_PROTOCOL, _SKB_PRIORITY, _SKB_INGRESS_INDEX = 16, 32, 36
_REDIRECT, _SKB_CHANGE_HEAD = 23, 43
_TO_INGRESS = 1
_PASS, _DROP = 0, 2
_ETHERNET_HEADER_BYTES = 14
_STORE_CONSTANT_DOUBLE_WORD = 0x7A
_LOCAL_MULTICAST = 0x03
"""The first byte of the frame's destination. The program cannot learn the interface's own MAC address, and the kernel
drops a frame for another unicast address before nftables sees it."""

# The fragments of an IPv6 packet do not inherit its interface, but they inherit its priority.
_BEFORE_FRAGMENTATION = (
    (LOAD_WORD, 2, 1, _SKB_INGRESS_INDEX, 0),
    (STORE_WORD, 1, 2, _SKB_PRIORITY, 0),
    (MOVE, 0, 0, 0, _PASS),
    (EXIT, 0, 0, 0, 0),
)
_TRANSMISSION = (
    (MOVE_REGISTER, 6, 1, 0, 0),
    # bpf_skb_change_head(skb, 14, 0). The kernel removes the header again for an interface without one, as of a VPN.
    (MOVE, 2, 0, 0, _ETHERNET_HEADER_BYTES),
    (MOVE, 3, 0, 0, 0),
    (CALL, 0, 0, 0, _SKB_CHANGE_HEAD),
    (JUMP_UNLESS_EQUAL, 0, 0, 21, 0),  # to drop
    # The Ethernet header, on the stack.
    (_STORE_CONSTANT_DOUBLE_WORD, FRAME_POINTER, 0, -16, 0),
    (_STORE_CONSTANT_DOUBLE_WORD, FRAME_POINTER, 0, -8, 0),
    (STORE_BYTE, FRAME_POINTER, 0, -16, _LOCAL_MULTICAST),
    (LOAD_WORD, 2, 6, _SKB_PROTOCOL, 0),
    (STORE_HALF_WORD, FRAME_POINTER, 2, -4, 0),
    # bpf_skb_store_bytes(skb, 0, &header, 14, 0)
    (MOVE_REGISTER, 1, 6, 0, 0),
    (MOVE, 2, 0, 0, 0),
    (MOVE_REGISTER, 3, FRAME_POINTER, 0, 0),
    (ADD, 3, 0, 0, -16),
    (MOVE, 4, 0, 0, _ETHERNET_HEADER_BYTES),
    (MOVE, 5, 0, 0, 0),
    (CALL, 0, 0, 0, SKB_STORE_BYTES),
    (JUMP_UNLESS_EQUAL, 0, 0, 8, 0),  # to drop
    (MOVE, 2, 0, 0, MARK),
    (STORE_WORD, 6, 2, SKB_MARK, 0),
    # return bpf_redirect(skb->ingress_ifindex or skb->priority, BPF_F_INGRESS)
    (LOAD_WORD, 1, 6, _SKB_INGRESS_INDEX, 0),
    (JUMP_UNLESS_EQUAL, 1, 0, 1, 0),
    (LOAD_WORD, 1, 6, _SKB_PRIORITY, 0),
    (MOVE, 2, 0, 0, _TO_INGRESS),
    (CALL, 0, 0, 0, _REDIRECT),
    (EXIT, 0, 0, 0, 0),
    (MOVE, 0, 0, 0, _DROP),
    (EXIT, 0, 0, 0, 0),
)


class _Route(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """The part of `rtmsg` that is needed here. pyroute2's own class cannot encode a route with programs."""

    fields = rtmsg.fields
    nla_map = (
        (1, "RTA_DST", "ipaddr"),
        (4, "RTA_OIF", "uint32"),
        (21, "RTA_ENCAP_TYPE", "uint16"),
        (22, "RTA_ENCAP", "Programs"),
    )

    class Programs(nla):  # type: ignore[misc]
        nla_map = ((2, "LWT_BPF_OUT", "Program"), (3, "LWT_BPF_XMIT", "Program"))

        class Program(nla):  # type: ignore[misc]
            nla_map = ((1, "LWT_BPF_PROG_FD", "uint32"), (2, "LWT_BPF_PROG_NAME", "asciiz"))


def can_have_route(family: str) -> bool:
    """Whether the loopback interface has the address family."""
    switch = Path("/proc/sys/net/ipv6/conf/lo/disable_ipv6")
    return family == "ip" or switch.read_text().strip() == "0"


def add_route(route: socket.socket, family: str) -> None:
    """Add the route of a family, or replace that of an earlier start without losing a packet."""
    with (
        closing_fd(bpf.load(_TYPE_LWT_OUT, _BEFORE_FRAGMENTATION)) as before_fragmentation,
        closing_fd(bpf.load(_TYPE_LWT_XMIT, _TRANSMISSION)) as transmission,
    ):
        programs = [
            (hook, {"attrs": [("LWT_BPF_PROG_FD", program_fd), ("LWT_BPF_PROG_NAME", "ishmael")]})
            for hook, program_fd in (("LWT_BPF_OUT", before_fragmentation), ("LWT_BPF_XMIT", transmission))
        ]
        message = _local_route(family)
        message["attrs"] += [("RTA_ENCAP_TYPE", _ENCAP_BPF), ("RTA_ENCAP", {"attrs": programs})]
        transport.transact(route, [transport.encoded(message, rtnl.RTM_NEWROUTE, NLM_F_CREATE | NLM_F_REPLACE)])


def delete_route(route: socket.socket, family: str) -> None:
    """Delete the route of a family, if it exists."""
    if has_route(route, family):
        transport.transact(route, [transport.encoded(_local_route(family), rtnl.RTM_DELROUTE)])


def has_route(route: socket.socket, family: str) -> bool:
    try:
        (reply,) = transport.query(route, _destination(family), rtnl.RTM_GETROUTE)
    except transport.NetlinkError:  # The address is unreachable, or prohibited.
        return False
    return bool(reply.get_attr("RTA_ENCAP_TYPE") == _ENCAP_BPF)


def _destination(family: str) -> nlmsg:
    message = _Route()
    message["family"] = socket.AF_INET if family == "ip" else socket.AF_INET6
    message["dst_len"] = ipaddress.ip_address(ADDRESSES[family]).max_prefixlen
    message["attrs"] = [("RTA_DST", ADDRESSES[family])]
    return message


def _local_route(family: str) -> nlmsg:
    """Return a route through `lo`, which even a firewall that denies outgoing traffic allows."""
    message = _destination(family)
    message["table"] = _LOCAL_TABLE
    message["proto"] = rtnl.rt_proto["boot"]
    message["scope"] = rtnl.rt_scope["host"]
    message["type"] = rtnl.rt_type["local"]
    message["attrs"].append(("RTA_OIF", LOOPBACK_INDEX))
    return message
