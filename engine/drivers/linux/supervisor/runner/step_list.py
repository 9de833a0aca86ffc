"""The format of the lists that the runner follows (runner.c). Pure.

A list is a sequence of steps, and a step is one system call with everything that its arguments point to. A step has no
absolute address, so lists are joined with `+`, and parts of them can be cached. A step that fails either ends the list,
or skips the steps after it if its error was expected. Conditions are made of that; there are no loops.
"""

from __future__ import annotations

import errno
import os
import struct

from .. import kernel
from ..protocol import wire

FORMAT = 2
"""Changes with the format, here and in runner.c, so that a runner of another version is not used."""
BYTES_MAX = 128 << 10
ANY_ERROR = 0xFFFF
NOTE, COMPARE = 0xFFFE, 0xFFFF
"""The two steps that are no system calls."""
VALUE, OFFSET, REGISTER, ADDRESS = range(4)
HEADER = struct.Struct("IIHHHH")
"""The step's size, the bytes to skip, the system call, the number of words, the result's register, the expected
error."""
ARGUMENTS = 6
ANY_ID = b"<" + b"i" * 62 + b">"
"""As long as a container's id. It cannot overlap itself, so it is found only where it was put."""


class UnsupportedError(ValueError):
    """The plan needs something that the fast path cannot express."""


class Register(int):
    """One of the process's 1,024 words. As an argument it stands for its value. The first ones have the descriptors."""


class Address(int):
    """As an argument, a pointer to the register with this number."""


TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    Argument = int | str | bytes | tuple["Argument", ...]

RESULT, FILE, ROOT, TARGET, TREE, NULL, LABEL, MASTER, SLAVE, SAVED, USERS = map(Register, range(64, 75))
BUFFER, BUFFER_BYTES = Address(128), 4096
"""Where system calls write what they return."""
_FIRST_WORD, _MODE_WORD, _INODE_WORD, _DEVICE_WORD = (Register(BUFFER + word) for word in (0, 3, 4, 16))
_STATX_BASIC_STATS, _TYPE_BITS = 0x7FF, 0o170000


def call(name: str, *arguments: Argument, to: Register = RESULT) -> bytes:
    """Return the step for a system call, whose result goes to the register `to`.

    Text and bytes are passed as pointers, and a tuple as a pointer to its elements, 64 bits each.

    Raises:
        UnsupportedError: A text has a zero, or a number more than 64 bits.
    """
    return _step(kernel.NUMBERS[name], arguments, to)


def require(register: Register, value: int, mask: int = -1) -> bytes:
    """Return a step that fails unless these bits of a register have this value."""
    return _step(COMPARE, (register, mask, value), RESULT)


def note(text: bytes) -> bytes:
    """Return a step that leaves the supervisor a note (report.py)."""
    return _step(NOTE, (text,), RESULT)


def assign(register: Register, value: Argument) -> bytes:
    return _step(COMPARE, (0, 0, 0, value), register)


def branch(step: bytes, expected: int = ANY_ERROR, *, then: bytes = b"", otherwise: bytes = b"") -> bytes:
    """Return `step` followed by `then`, or by `otherwise` if it fails with the expected error."""
    if otherwise:
        then += jump(len(otherwise))
    return _skipping(step, expected, len(then)) + then + otherwise


def jump(size: int) -> bytes:
    """Return a step that skips the next `size` bytes."""
    return _skipping(FAIL, errno.ECANCELED, size)


def _skipping(step: bytes, expected: int, skip: int) -> bytes:
    size, _, number, count, result, _ = HEADER.unpack_from(step)
    assert size == len(step), "a condition is one step"
    return HEADER.pack(size, skip, number, count, result, expected) + step[HEADER.size :]


def _step(number: int, arguments: tuple[Argument, ...], to: Register) -> bytes:
    slots: list[Argument] = [*arguments, *(0,) * (ARGUMENTS - len(arguments))]
    kinds = bytearray()
    strings = []
    for index, slot in enumerate(slots):  # the list grows by the elements of tuples
        if isinstance(slot, int):
            kinds.append(REGISTER if type(slot) is Register else ADDRESS if type(slot) is Address else VALUE)
            continue
        kinds.append(OFFSET)
        if isinstance(slot, tuple):
            slots[index] = HEADER.size + 8 * len(slots)
            slots += slot
        elif isinstance(slot, str) and "\0" in slot:
            raise UnsupportedError("a zero in a text")
        else:
            strings.append((index, os.fsencode(slot)))
    tail = kinds
    tail_at = HEADER.size + 8 * len(slots)
    for index, string in strings:
        slots[index] = tail_at + len(tail)
        tail += string + b"\0"
    tail += bytes(-len(tail) % 8)
    try:
        header = HEADER.pack(tail_at + len(tail), 0, number, len(slots), to, 0)
        return header + struct.pack(f"{len(slots)}q", *slots) + tail
    except struct.error as error:
        raise UnsupportedError(str(error)) from error


FAIL = _step(COMPARE, (0, 0, 1), RESULT)


def shared(cached: Callable[[bytes], bytes], part: object, container_id: str) -> bytes:
    """Return the steps that `cached` writes for the encoded part of a plan.

    Parts that differ only by the container's id (its cgroups, its files in /etc) are written once.
    """
    encoded = wire.encode(part)
    encoded_id = container_id.encode()
    if len(encoded_id) != len(ANY_ID) or encoded_id not in encoded or ANY_ID in encoded:
        return cached(encoded)
    return cached(encoded.replace(encoded_id, ANY_ID)).replace(ANY_ID, encoded_id)


def unsigned(number: int) -> int:
    """Check an argument of which the kernel reads 32 bits.

    Raises:
        UnsupportedError: It does not fit. The user 2**32 would be root.
    """
    if not 0 <= number < 0xFFFFFFFF:
        raise UnsupportedError(f"{number} is out of range")
    return number


def open_file(path: str, flags: int, to: Register = FILE) -> bytes:
    return call("openat", kernel.AT_FDCWD, path, flags | os.O_CLOEXEC, to=to)


def close(*registers: Register) -> bytes:
    return b"".join(call("close", register) for register in registers)


def write(register: Register, data: bytes) -> bytes:
    return call("write", register, data, len(data))


def examine(directory: int, path: str = "") -> bytes:
    """Return the step that reads a file's status, which the next four functions test. Source: statx(2)."""
    return call("statx", directory, path, 0 if path else kernel.AT_EMPTY_PATH, _STATX_BASIC_STATS, BUFFER)


def has_type(kind: int) -> bytes:
    return require(_MODE_WORD, kind << 32, _TYPE_BITS << 32)


def has_permissions(bits: int) -> bytes:
    return require(_MODE_WORD, bits << 32, 0o7777 << 32)


def has_inode(number: int) -> bytes:
    return require(_INODE_WORD, number)


def is_device(device: int) -> bytes:
    return require(_DEVICE_WORD, os.major(device) | os.minor(device) << 32)


def require_filesystem(register: Register, magic: int) -> bytes:
    return call("fstatfs", register, BUFFER) + require(_FIRST_WORD, magic)


def require_reachable_directory() -> bytes:
    """Return steps that fail if the working directory is outside the root. The kernel calls it "(unreachable)"."""
    return call("getcwd", BUFFER, BUFFER_BYTES) + require(_FIRST_WORD, ord("/"), 0xFF)
