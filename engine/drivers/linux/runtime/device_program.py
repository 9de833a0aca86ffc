"""Compiles device rules for cgroup v2 to an eBPF program. Pure.

In an OCI spec, a later rule overrides an earlier one. The program therefore tests the rules from last to first, and
ends with the first match.
"""

import struct
from collections.abc import Sequence

import msgspec

_TYPES = {"b": 1, "c": 2}
_ACCESS = {"m": 1, "r": 2, "w": 4}


class DeviceRule(msgspec.Struct, frozen=True, kw_only=True):
    """A rule of the device cgroup.

    Attributes:
        type: `a` (all), `b` or `c`.
        major: The major number; -1 for any.
        minor: The minor number; -1 for any.
        access: Characters of `rwm`.
    """

    allow: bool
    type: str = "a"
    major: int = -1
    minor: int = -1
    access: str = "rwm"

    @property
    def text(self) -> str:
        """The rule in the format of v1's devices.allow."""
        if self.type == "a":
            return "a"
        major = "*" if self.major < 0 else str(self.major)
        minor = "*" if self.minor < 0 else str(self.minor)
        return f"{self.type} {major}:{minor} {self.access}"


def _instruction(code: int, destination: int, source: int, offset: int, value: int) -> bytes:
    return struct.pack("<BBhi", code, source << 4 | destination, offset, value)


def compile_rules(rules: Sequence[DeviceRule]) -> bytes:
    """Return the program, which returns 1 to allow and 0 to deny.

    Its registers are r2 for the type, r3 for the requested access, and r4 and r5 for the device numbers.
    """
    program = [
        _instruction(0x61, 2, 1, 0, 0),
        _instruction(0x54, 2, 0, 0, 0xFFFF),
        _instruction(0x61, 3, 1, 0, 0),
        _instruction(0x74, 3, 0, 0, 16),
        _instruction(0x61, 4, 1, 4, 0),
        _instruction(0x61, 5, 1, 8, 0),
    ]
    for rule in reversed(rules):
        block = _rule(rule)
        program += block
        if rule.type == "a" and len(block) == 2:
            return b"".join(program)
    program += [_instruction(0xB7, 0, 0, 0, 0), _instruction(0x95, 0, 0, 0, 0)]
    return b"".join(program)


def _rule(rule: DeviceRule) -> list[bytes]:
    tests: list[tuple[int, int]] = []
    if rule.type != "a":
        tests.append((2, _TYPES[rule.type]))
    access = sum(_ACCESS[letter] for letter in set(rule.access))
    body_length = 2
    checks: list[bytes] = []
    if access != 7:
        # If more access is requested than this rule has, it does not match. r1 is free from here on.
        checks += [_instruction(0xBC, 1, 3, 0, 0), _instruction(0x54, 1, 0, 0, access)]
    if rule.major >= 0:
        tests.append((4, rule.major))
    if rule.minor >= 0:
        tests.append((5, rule.minor))
    after = body_length + len(tests)
    out = list(checks)
    if access != 7:
        out.append(_instruction(0x5D, 1, 3, after, 0))
    for index, (register, value) in enumerate(tests):
        out.append(_instruction(0x55, register, 0, body_length + len(tests) - index - 1, value))
    return [*out, _instruction(0xB7, 0, 0, 0, int(rule.allow)), _instruction(0x95, 0, 0, 0, 0)]
