"""How the kernel reads the arguments of system calls.

A filter sees whole registers, but the kernel cuts each one to the type of its parameter. A rule that compared all 64
bits could be evaded with a bit that the kernel ignores: `socket(40 | 1 << 32, ...)` creates a socket of family 40.

data/argument-bits.json has the widths for 64-bit programs, for the calls that have a narrower argument. They are those
of the declared types, except where the kernel declares a `long` and uses only its lower half, as for clone's flags.
"""

import functools
import itertools
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

ARGUMENTS_MAX = 6
RULES_MAX = 64
"""`for_libseccomp` turns one rule into at most this many."""
X32_FIRST = 0x40000000
_X32_FIRST_COMPAT = X32_FIRST + 512
"""From this number on, the calls of x32 have the parameters of 32-bit programs, except for file offsets."""
_X32_OFFSETS = dict.fromkeys(("preadv", "preadv2", "pwritev", "pwritev2"), 3)
_32_BIT_ARCHITECTURES = ("SCMP_ARCH_X86", "SCMP_ARCH_ARM")
_16_BIT_IDS = {
    **dict.fromkeys(("chown", "fchown", "lchown"), (1, 2)),
    **dict.fromkeys(("setuid", "setgid", "setfsuid", "setfsgid"), (0,)),
    **dict.fromkeys(("setreuid", "setregid"), (0, 1)),
    **dict.fromkeys(("setresuid", "setresgid"), (0, 1, 2)),
}
"""The arguments that are ids of 16 bits on those architectures."""
_SOCKET_CALLS = """
    socket bind connect listen accept getsockname getpeername socketpair send recv sendto recvfrom shutdown setsockopt
    getsockopt sendmsg recvmsg accept4 recvmmsg sendmmsg
""".split()
MULTIPLEXED = {
    **{name: ("socketcall", number) for number, name in enumerate(_SOCKET_CALLS, 1)},
    **{name: ("ipc", number) for number, name in enumerate(("semop", "semget", "semctl", "semtimedop"), 1)},
    **{name: ("ipc", number) for number, name in enumerate(("msgsnd", "msgrcv", "msgget", "msgctl"), 11)},
    **{name: ("ipc", number) for number, name in enumerate(("shmat", "shmdt", "shmget", "shmctl"), 21)},
}
"""Calls that i386 also offers through another one, with the first argument that selects them there."""


class Condition(NamedTuple):
    """A comparison of the lowest `bits` of an argument with `value`. For MASKED_EQ, that is the mask."""

    argument: int
    bits: int
    operator: str
    value: int
    expected: int = 0


@functools.cache
def _declared_bits() -> dict[str, list[int]]:
    bits: dict[str, list[int]] = json.loads((Path(__file__).parent / "data/argument-bits.json").read_bytes())
    return bits


def argument_bits(name: str, architecture: str = "", number: int = 0) -> list[int]:
    """Return how many bits the kernel reads of each of a call's six arguments.

    Args:
        name: The system call.
        architecture: The architecture, such as SCMP_ARCH_X86; by default a 64-bit one.
        number: The call's number there.
    """
    bits = [*_declared_bits().get(name, ()), *[64] * ARGUMENTS_MAX][:ARGUMENTS_MAX]
    if architecture in _32_BIT_ARCHITECTURES:
        return [16 if index in _16_BIT_IDS.get(name, ()) else min(width, 32) for index, width in enumerate(bits)]
    if number >= _X32_FIRST_COMPAT:
        return [width if index == _X32_OFFSETS.get(name) else min(width, 32) for index, width in enumerate(bits)]
    return bits


def alternatives(arguments: Sequence[Mapping[str, Any]], bits: Sequence[int]) -> list[tuple[Condition, ...]]:
    """Convert the `args` of a rule to groups of conditions. The rule applies if all conditions of one group hold.

    Conditions on different arguments are one group. Several on the same argument are alternatives, as in runc.
    """
    conditions = tuple(_condition(argument, bits) for argument in arguments)
    if len({condition.argument for condition in conditions}) == len(conditions):
        return [conditions]
    return [(condition,) for condition in conditions]


def _condition(argument: Mapping[str, Any], bits: Sequence[int]) -> Condition:
    index = argument["index"]
    value, expected = (_as_read(argument.get(key) or 0, bits[index]) for key in ("value", "valueTwo"))
    return Condition(index, bits[index], argument["op"].removeprefix("SCMP_CMP_"), value, expected)


def _as_read(value: int, bits: int) -> int:
    """Cut a negative number, which a profile writes with 64 bits, to the width of its argument."""
    value %= 1 << 64
    is_negative = value >= (1 << 64) - (1 << bits - 1)
    return value % (1 << bits) if is_negative else value


def for_libseccomp(seccomp: Mapping[str, Any]) -> dict[str, Any]:
    """Return `linux.seccomp` for an external runtime, with rules that ignore the bits which the kernel ignores.

    libseccomp compares whole registers, except with MASKED_EQ. So each comparison of a narrower argument is replaced by
    masked ones. A rule stays as it is if that would take more than RULES_MAX rules, as with two ranges.
    """
    rules = []
    for rule in seccomp.get("syscalls") or ():
        if not rule.get("args"):
            rules.append(rule)
            continue
        for name in rule["names"]:
            groups = [list(map(_masked, group)) for group in alternatives(rule["args"], argument_bits(name))]
            if sum(math.prod(map(len, group)) for group in groups) > RULES_MAX:
                rules.append({**rule, "names": [name]})
                continue
            for conditions in itertools.chain.from_iterable(itertools.product(*group) for group in groups):
                rules.append({**rule, "names": [name], "args": list(map(_encode, conditions))})
    return {**seccomp, "syscalls": rules}


def _masked(condition: Condition) -> list[Condition]:
    """Return conditions of which one holds exactly if this one does, and which test no bit beyond its width."""
    end = 1 << condition.bits
    value = condition.value
    ranges = {
        "EQ": [(value, value + 1)],
        "NE": [(0, value), (value + 1, end)],
        "LT": [(0, value)],
        "LE": [(0, value + 1)],
        "GT": [(value + 1, end)],
        "GE": [(value, end)],
    }
    if condition.operator == "MASKED_EQ":
        return [condition._replace(value=value % end)]
    if condition.bits == 64 or condition.operator not in ranges:
        return [condition]
    masked = []
    for first, stop in ranges[condition.operator]:
        while first < min(stop, end):  # The range is split into aligned blocks, like one of addresses into subnets.
            size = min(first & -first or end, 1 << (stop - first).bit_length() - 1)
            masked.append(condition._replace(operator="MASKED_EQ", value=end - size, expected=first))
            first += size
    return masked


def _encode(condition: Condition) -> dict[str, int | str]:
    operator = f"SCMP_CMP_{condition.operator}"
    return {"index": condition.argument, "op": operator, "value": condition.value, "valueTwo": condition.expected}
