"""Makes a container's packets unusable until the firewall has checked them, so that a flushed ruleset fails closed.

A tc filter on the host's end of the veth overwrites the first byte of every packet's source address, which makes it a
multicast address. No network stack accepts such a source. The rule that checks the source writes the byte back
(rules.py), so the checksums are right again. The filter is not part of nftables, and disappears with the veth.

It also drops frames for the link-local MAC addresses of IEEE 802.1D, from which a bridge learns the source before any
rule can check it.

Source: bpf(2), tc-bpf(8), linux/bpf.h (struct __sk_buff), linux/pkt_cls.h.
"""

import socket

from engine.drivers.linux.network import bpf
from engine.drivers.linux.network.bpf import (
    ADD,
    CALL,
    EXIT,
    FRAME_POINTER,
    JUMP_IF_EQUAL,
    JUMP_UNLESS_EQUAL,
    LOAD_FROM_FRAME,
    LOAD_WORD,
    MOVE,
    MOVE_REGISTER,
    SKB_STORE_BYTES,
    STORE_BYTE,
)

SEALS = {4: (12, 0xEF), 6: (8, 0xFF)}
"""By IP version: the offset of the source address in the header, and what its first byte is replaced with."""

_SKB_PROTOCOL, _SKB_VLAN_PRESENT = 16, 20
_PASS, _DROP = 0, 2
_ETHERNET_HEADER_BYTES = 14
_LINK_LOCAL_MAC_PREFIX = 0x0180C200
_IPV4, _ARP, _IPV6 = map(socket.htons, (0x0800, 0x0806, 0x86DD))

_PROGRAM = (
    (MOVE_REGISTER, 6, 1, 0, 0),
    (LOAD_FROM_FRAME, 0, 0, 0, 0),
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
    (CALL, 0, 0, 0, SKB_STORE_BYTES),
    (JUMP_UNLESS_EQUAL, 0, 0, 2, 0),  # to drop
    (MOVE, 0, 0, 0, _PASS),
    (EXIT, 0, 0, 0, 0),
    (MOVE, 0, 0, 0, _DROP),
    (EXIT, 0, 0, 0, 0),
)


def load_program() -> int:
    """Load the filter's program, and return its descriptor. Raises OSError."""
    return bpf.load(bpf.TYPE_FILTER, _PROGRAM)


def attach(route: socket.socket, index: int, program_fd: int) -> None:
    """Attach the program to what a new link receives. Raises OSError."""
    bpf.attach_filter(route, index, program_fd, "ishmael-egress", bpf.RECEIVED)
