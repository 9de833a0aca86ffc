"""Loads and attaches the network driver's small eBPF programs, which are written as lists of instructions.

Source: bpf(2), tc-bpf(8), linux/bpf.h, and Documentation/bpf/standardization/instruction-set.rst of Linux.
"""

import ctypes
import errno
import socket
import struct
from collections.abc import Sequence

from pyroute2.netlink import NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, nla, nlmsg, rtnl

from engine.drivers.linux.network.netlink import transport
from engine.drivers.linux.supervisor import kernel

Instruction = tuple[int, int, int, int, int]
"""(opcode, destination register, source register, offset, constant). A jump skips `offset` instructions."""

LOAD_WORD, STORE_WORD, STORE_BYTE, MOVE, MOVE_REGISTER, ADD = 0x61, 0x63, 0x72, 0xB7, 0xBF, 0x07
JUMP_IF_EQUAL, JUMP_UNLESS_EQUAL, CALL, EXIT = 0x15, 0x55, 0x85, 0x95
STORE_HALF_WORD = 0x6B
LOAD_FROM_FRAME = 0x20
"""Reads a word of the packet that register 6 points to into register 0, and overwrites registers 1 to 5."""
FRAME_POINTER = 10
SKB_MARK = 8
"""An offset in struct __sk_buff."""
SKB_STORE_BYTES = 9
"""A function of the kernel."""
TYPE_FILTER = 3
RECEIVED, SENT = 0xFFFFFFF2, 0xFFFFFFF3
"""The frames of a link that a filter sees."""

_PROG_LOAD = 5
_CLSACT, _CLSACT_HANDLE = 0xFFFFFFF1, 0xFFFF0000
_ALL_PROTOCOLS = socket.htons(0x0003)
_DIRECT_ACTION = 1


class _TrafficControl(nlmsg):  # type: ignore[misc]  # pyroute2 has no types
    """The part of `tcmsg` that is needed here. pyroute2's own class loads a module for every kind of filter."""

    fields = (("family", "B"), ("__pad", "3x"), ("index", "i"), ("handle", "I"), ("parent", "I"), ("info", "I"))
    nla_map = ((1, "TCA_KIND", "asciiz"), (2, "TCA_OPTIONS", "Options"))

    class Options(nla):  # type: ignore[misc]
        nla_map = ((6, "TCA_BPF_FD", "uint32"), (7, "TCA_BPF_NAME", "asciiz"), (8, "TCA_BPF_FLAGS", "uint32"))


def load(program_type: int, program: Sequence[Instruction]) -> int:
    """Load a program, and return its descriptor. Raises OSError."""
    instructions = b"".join(
        struct.pack("<BBhi", opcode, source << 4 | destination, offset, constant)
        for opcode, destination, source, offset, constant in program
    )
    code = ctypes.create_string_buffer(instructions, len(instructions))
    licence = ctypes.create_string_buffer(b"Apache-2.0")
    attributes = struct.pack("IIQQ", program_type, len(program), ctypes.addressof(code), ctypes.addressof(licence))
    return kernel.bpf(_PROG_LOAD, attributes)


def attach_filter(route: socket.socket, index: int, program_fd: int, name: str, frames: int) -> None:
    """Make a program the filter of the `RECEIVED` or `SENT` frames of a link, in place of any other. Raises OSError."""
    queue = _TrafficControl()
    queue.update(index=index, handle=_CLSACT_HANDLE, parent=_CLSACT, attrs=[("TCA_KIND", "clsact")])
    try:
        transport.transact(route, [transport.encoded(queue, rtnl.RTM_NEWQDISC, NLM_F_CREATE | NLM_F_EXCL)])
    except transport.NetlinkError as error:
        if error.errno != errno.EEXIST:
            raise
    options = [("TCA_BPF_FD", program_fd), ("TCA_BPF_NAME", name), ("TCA_BPF_FLAGS", _DIRECT_ACTION)]
    classifier = _TrafficControl()
    classifier.update(
        index=index,
        handle=1,
        parent=frames,
        info=1 << 16 | _ALL_PROTOCOLS,  # priority and protocol
        attrs=[("TCA_KIND", "bpf"), ("TCA_OPTIONS", {"attrs": options})],
    )
    transport.transact(route, [transport.encoded(classifier, rtnl.RTM_NEWTFILTER, NLM_F_CREATE | NLM_F_REPLACE)])
