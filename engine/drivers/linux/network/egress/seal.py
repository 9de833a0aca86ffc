"""Makes a container's packets unusable until the firewall has checked them, so that a flushed ruleset fails closed.

A tc filter on the host's end of the veth overwrites the first byte of every packet's source address, which makes it a
multicast address. No network stack accepts such a source. The rule that checks the source writes the byte back
(rules.py), so the checksums are right again. The filter is not part of nftables, and disappears with the veth.

It also drops frames for the link-local MAC addresses of IEEE 802.1D, from which a bridge learns the source before any
rule can check it.

Source: bpf(2), tc-bpf(8), linux/bpf.h (struct __sk_buff), linux/pkt_cls.h.
"""

import socket

from pyroute2.netlink import NLM_F_CREATE, NLM_F_EXCL, nla, nlmsg, rtnl

from engine.drivers.linux.network import bpf
from engine.drivers.linux.network.bpf import (
    ADD,
    CALL,
    EXIT,
    FRAME_POINTER,
    JUMP_IF_EQUAL,
    JUMP_UNLESS_EQUAL,
    LOAD_WORD,
    MOVE,
    MOVE_REGISTER,
    STORE_BYTE,
)
from engine.drivers.linux.network.netlink import transport

SEALS = {4: (12, 0xEF), 6: (8, 0xFF)}
"""By IP version: the offset of the source address in the header, and what its first byte is replaced with."""

_TYPE_SCHED_CLS = 3
_LOAD_FROM_FRAME = 0x20
"""Reads a word of the packet that register 6 points to into register 0, and overwrites registers 1 to 5."""
_SKB_PROTOCOL, _SKB_VLAN_PRESENT = 16, 20
_SKB_STORE_BYTES = 9
_PASS, _DROP = 0, 2
_ETHERNET_HEADER_BYTES = 14
_LINK_LOCAL_MAC_PREFIX = 0x0180C200
_ALL, _IPV4, _ARP, _IPV6 = map(socket.htons, (0x0003, 0x0800, 0x0806, 0x86DD))
_CLSACT, _CLSACT_HANDLE, _INGRESS = 0xFFFFFFF1, 0xFFFF0000, 0xFFFFFFF2
_DIRECT_ACTION = 1

_PROGRAM = (
    (MOVE_REGISTER, 6, 1, 0, 0),
    (_LOAD_FROM_FRAME, 0, 0, 0, 0),
    (JUMP_IF_EQUAL, 0, 0, 19, _LINK_LOCAL_MAC_PREFIX),  # to drop
    (MOVE_REGISTER, 1, 6, 0, 0),
    (LOAD_WORD, 2, 1, _SKB_VLAN_PRESENT, 0),
    (JUMP_UNLESS_EQUAL, 2, 0, 16, 0),  # to drop
    (LOAD_WORD, 3, 1, _SKB_PROTOCOL, 0),
    (JUMP_IF_EQUAL, 3, 0, 12, _ARP),  # to pass
    (MOVE, 2, 0, 0, _ETHERNET_HEADER_BYTES + SEALS[4][0]),
    (STORE_BYTE, FRAME_POINTER, 0, -1, SEALS[4][1]),
    (JUMP_IF_EQUAL, 3, 0, 3, _IPV4),  # to the call
    (JUMP_UNLESS_EQUAL, 3, 0, 10, _IPV6),  # to drop
    (MOVE, 2, 0, 0, _ETHERNET_HEADER_BYTES + SEALS[6][0]),
    (STORE_BYTE, FRAME_POINTER, 0, -1, SEALS[6][1]),
    # bpf_skb_store_bytes(skb, offset, &byte, 1, 0)
    (MOVE_REGISTER, 3, FRAME_POINTER, 0, 0),
    (ADD, 3, 0, 0, -1),
    (MOVE, 4, 0, 0, 1),
    (MOVE, 5, 0, 0, 0),
    (CALL, 0, 0, 0, _SKB_STORE_BYTES),
    (JUMP_UNLESS_EQUAL, 0, 0, 2, 0),  # to drop
    (MOVE, 0, 0, 0, _PASS),
    (EXIT, 0, 0, 0, 0),
    (MOVE, 0, 0, 0, _DROP),
    (EXIT, 0, 0, 0, 0),
)


class _TrafficControl(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """The part of `tcmsg` that is needed here. pyroute2's own class loads a module for every kind of filter."""

    fields = (("family", "B"), ("__pad", "3x"), ("index", "i"), ("handle", "I"), ("parent", "I"), ("info", "I"))
    nla_map = ((1, "TCA_KIND", "asciiz"), (2, "TCA_OPTIONS", "Options"))

    class Options(nla):  # type: ignore[misc]
        nla_map = ((6, "TCA_BPF_FD", "uint32"), (7, "TCA_BPF_NAME", "asciiz"), (8, "TCA_BPF_FLAGS", "uint32"))


def load_program() -> int:
    """Load the filter's program, and return its descriptor. Raises OSError."""
    return bpf.load(_TYPE_SCHED_CLS, _PROGRAM)


def attach(route: socket.socket, index: int, program_fd: int) -> None:
    """Attach the program to what a new link receives. Raises OSError."""
    queue = _TrafficControl()
    queue.update(index=index, handle=_CLSACT_HANDLE, parent=_CLSACT, attrs=[("TCA_KIND", "clsact")])
    options = [("TCA_BPF_FD", program_fd), ("TCA_BPF_NAME", "ishmael-egress"), ("TCA_BPF_FLAGS", _DIRECT_ACTION)]
    classifier = _TrafficControl()
    classifier.update(
        index=index,
        parent=_INGRESS,
        info=1 << 16 | _ALL,  # priority and protocol
        attrs=[("TCA_KIND", "bpf"), ("TCA_OPTIONS", {"attrs": options})],
    )
    new = NLM_F_CREATE | NLM_F_EXCL
    requests = [
        transport.encoded(queue, rtnl.RTM_NEWQDISC, new),
        transport.encoded(classifier, rtnl.RTM_NEWTFILTER, new),
    ]
    transport.transact(route, requests)
