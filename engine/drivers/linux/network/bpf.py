"""Loads the network driver's small eBPF programs, which are written as lists of instructions.

Source: bpf(2), linux/bpf.h, and Documentation/bpf/standardization/instruction-set.rst of Linux.
"""

import ctypes
import struct
from collections.abc import Sequence

from engine.drivers.linux.supervisor import kernel

Instruction = tuple[int, int, int, int, int]
"""(opcode, destination register, source register, offset, constant). A jump skips `offset` instructions."""

LOAD_WORD, STORE_WORD, STORE_BYTE, MOVE, MOVE_REGISTER, ADD = 0x61, 0x63, 0x72, 0xB7, 0xBF, 0x07
JUMP_IF_EQUAL, JUMP_UNLESS_EQUAL, CALL, EXIT = 0x15, 0x55, 0x85, 0x95
FRAME_POINTER = 10
_PROG_LOAD = 5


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
