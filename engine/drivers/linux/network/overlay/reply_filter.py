"""The eBPF filter that addresses each reply of the routing mesh to the node that its connection came through.

`rules.return_rules` does the same with nftables, for an engine that may not load eBPF programs. Its table names the
mesh's device, so a saved ruleset has that name too, and some kernels refuse the whole file at boot.
"""

import socket

from engine.drivers.linux.network import bpf
from engine.drivers.linux.network.bpf import (
    ADD,
    CALL,
    EXIT,
    FRAME_POINTER,
    JUMP_UNLESS_EQUAL,
    LOAD_FROM_FRAME,
    LOAD_WORD,
    MOVE,
    MOVE_REGISTER,
    SKB_MARK,
    SKB_STORE_BYTES,
    STORE_HALF_WORD,
    STORE_WORD,
)
from engine.drivers.linux.network.overlay.rules import ENTRY_NODE
from engine.lib.files import closing_fd

_AND, _TO_BIG_ENDIAN = 0x57, 0xDC
_NODE_OFFSET = 4
"""The last two bytes of a MAC address in the mesh are the node's number, and so is the lower half of a reply's mark."""
_PASS = 0

_PROGRAM = (
    (MOVE_REGISTER, 6, 1, 0, 0),
    (LOAD_FROM_FRAME, 0, 0, 0, _NODE_OFFSET - 2),
    (_AND, 0, 0, 0, 0xFFFF),
    (JUMP_UNLESS_EQUAL, 0, 0, 10, ENTRY_NODE),  # to the mark
    (LOAD_WORD, 2, 6, SKB_MARK, 0),
    (_TO_BIG_ENDIAN, 2, 0, 0, 16),
    (STORE_HALF_WORD, FRAME_POINTER, 2, -2, 0),
    # bpf_skb_store_bytes(skb, offset, &number, 2, 0)
    (MOVE_REGISTER, 1, 6, 0, 0),
    (MOVE, 2, 0, 0, _NODE_OFFSET),
    (MOVE_REGISTER, 3, FRAME_POINTER, 0, 0),
    (ADD, 3, 0, 0, -2),
    (MOVE, 4, 0, 0, 2),
    (MOVE, 5, 0, 0, 0),
    (CALL, 0, 0, 0, SKB_STORE_BYTES),
    # The mark is cleared, because it would route the outer packet too.
    (MOVE, 2, 0, 0, 0),
    (STORE_WORD, 6, 2, SKB_MARK, 0),
    (MOVE, 0, 0, 0, _PASS),
    (EXIT, 0, 0, 0, 0),
)


def attach(route: socket.socket, index: int) -> None:
    """Attach the filter to the mesh's device, in place of that of an earlier engine. Raises OSError."""
    with closing_fd(bpf.load(bpf.TYPE_FILTER, _PROGRAM)) as program_fd:
        bpf.attach_filter(route, index, program_fd, "ishmael-mesh", bpf.SENT)
