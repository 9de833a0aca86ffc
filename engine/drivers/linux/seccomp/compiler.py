"""Compiles a seccomp profile to a BPF program. Runs in the engine; the supervisor only loads the bytes. Pure.

The input is the plain OCI form. For each architecture, the program does a binary search over system call numbers, whose
leaves return an action or test arguments. The numbers are in data/syscalls.json. engine/formats/oci/seccomp.py resolves
Docker's conditions before. Only the bits of an argument that the kernel reads are compared (arguments.py).

libseccomp is not used, because it is slower and writes longer programs (docs/internals/design/runtime.md).
SCMP_ACT_NOTIFY needs a listener and is refused.
"""

import errno
import json
import struct
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from engine.drivers.linux.seccomp.arguments import MULTIPLEXED, X32_FIRST, Condition, alternatives, argument_bits
from engine.drivers.linux.supervisor.kernel import SIBLING_FLAGS

Instruction = tuple[int, int, int, int]
LAST_STEPS = frozenset(
    (
        "access", "brk", "capset", "chdir", "chown", "clock_gettime", "close", "close_range", "dup3", "execve",
        "exit_group", "faccessat", "faccessat2", "fchownat", "fcntl", "fstat", "futex", "getcwd", "getdents64",
        "getpid", "gettid", "ioctl", "lseek", "lstat", "madvise", "mkdir", "mkdirat", "mmap", "mprotect", "mremap",
        "munmap", "newfstatat", "openat", "poll", "ppoll", "prctl", "prlimit64", "read", "readlink", "recvmsg",
        "rt_sigaction", "rt_sigprocmask", "rt_sigreturn", "sched_yield", "sendmsg", "setgroups", "setresgid",
        "setresuid", "setsid", "stat", "statx", "umask", "write",
    )
)  # fmt: skip
"""System calls that a child makes between loading its filter early and executing its program (init/child.py,
`_run`), including those of Python and libc. It also forks once: see `_may_fork`."""

LOAD, JUMP_EQ, JUMP_GT, JUMP_GE, JUMP, RETURN, AND = 0x20, 0x15, 0x25, 0x35, 0x05, 0x06, 0x54
LOAD_CONSTANT = 0x00
KILL_PROCESS = 0x80000000
NO_SUCH_CALL = 0x00050000 | errno.ENOSYS
PERMISSIVE = ("SCMP_ACT_ALLOW", "SCMP_ACT_LOG", "SCMP_ACT_TRACE")
"""Default actions that allow system calls which the profile does not know. A tracer handles them itself."""
ACTIONS = {
    "SCMP_ACT_KILL": 0,
    "SCMP_ACT_KILL_THREAD": 0,
    "SCMP_ACT_KILL_PROCESS": KILL_PROCESS,
    "SCMP_ACT_TRAP": 0x00030000,
    "SCMP_ACT_ERRNO": 0x00050000,
    "SCMP_ACT_TRACE": 0x7FF00000,
    "SCMP_ACT_LOG": 0x7FFC0000,
    "SCMP_ACT_ALLOW": 0x7FFF0000,
}
AUDIT = {
    "SCMP_ARCH_X86_64": 0xC000003E,
    "SCMP_ARCH_X32": 0xC000003E,
    "SCMP_ARCH_X86": 0x40000003,
    "SCMP_ARCH_AARCH64": 0xC00000B7,
    "SCMP_ARCH_ARM": 0x40000028,
}
NATIVE = {"x86_64": "SCMP_ARCH_X86_64", "aarch64": "SCMP_ARCH_AARCH64"}
FLAGS = {"SECCOMP_FILTER_FLAG_TSYNC": 1, "SECCOMP_FILTER_FLAG_LOG": 2, "SECCOMP_FILTER_FLAG_SPEC_ALLOW": 4}


def _tables() -> dict[str, dict[str, int]]:
    text = (Path(__file__).parent / "data/syscalls.json").read_bytes()
    return json.loads(text)  # type: ignore[no-any-return]  # a JSON object by construction


class Filter(msgspec.Struct, frozen=True):
    """A compiled seccomp filter.

    Attributes:
        program: An array of struct sock_filter; b"" for none.
        flags: The flags of seccomp(2).
        early: It allows the last steps before exec, so it can be loaded before them.
    """

    program: bytes = b""
    flags: int = 0
    early: bool = False


def filter_of(seccomp: Mapping[str, Any], machine: str) -> Filter:
    """Compile `linux.seccomp` of an OCI spec. Raises ValueError if it cannot be expressed."""
    flags = sum(FLAGS[name] for name in set(seccomp.get("flags") or ()) if name in FLAGS and FLAGS[name] != 1)
    return Filter(compile_filter(seccomp, machine), flags, allows(seccomp, LAST_STEPS) and _may_fork(seccomp))


def _may_fork(seccomp: Mapping[str, Any]) -> bool:
    """Whether clone(2) is allowed with SIBLING_FLAGS. Conditions other than bit tests of the flags count as no."""
    rules = [rule for rule in seccomp.get("syscalls") or () if "clone" in rule["names"]]
    passing = ("SCMP_ACT_ALLOW", "SCMP_ACT_LOG")
    if not rules:
        return seccomp["defaultAction"] in passing
    return all(rule["action"] in passing and all(map(_lets_fork, rule.get("args") or ())) for rule in rules)


def _lets_fork(test: Mapping[str, Any]) -> bool:
    tests_flags = (test["index"], test["op"]) == (0, "SCMP_CMP_MASKED_EQ")
    return bool(tests_flags and SIBLING_FLAGS & test["value"] == (test.get("valueTwo") or 0))


def allows(seccomp: Mapping[str, Any], calls: Iterable[str]) -> bool:
    """Whether `linux.seccomp` of an OCI spec allows these system calls with any arguments."""
    passing = ("SCMP_ACT_ALLOW", "SCMP_ACT_LOG")
    decided: dict[str, bool] = {}
    for rule in seccomp.get("syscalls") or ():
        passes = rule["action"] in passing and not rule.get("args")
        for name in rule["names"]:
            decided[name] = decided.get(name, True) and passes
    otherwise = seccomp["defaultAction"] in passing
    return all(decided.get(name, otherwise) for name in calls)


def compile_filter(seccomp: Mapping[str, Any], machine: str) -> bytes:
    """Return the program for `linux.seccomp` of an OCI spec. Raises ValueError if it cannot be expressed."""
    default = _action(seccomp["defaultAction"], seccomp.get("defaultErrnoRet"))
    names = list(seccomp.get("architectures") or ()) or [NATIVE[machine]]
    if NATIVE[machine] not in names:
        names.insert(0, NATIVE[machine])
    merged: dict[int, dict[int, _Target]] = {}
    edges: dict[int, dict[int, int]] = {}
    tables = _tables()
    for name in names:
        if name not in AUDIT or name not in tables:
            raise ValueError(f"seccomp: unsupported architecture {name}")
        # x32 has the same audit number as x86_64, and bit 30 set in its call numbers.
        merged.setdefault(AUDIT[name], {}).update(_table(seccomp, name, tables[name], default))
        if seccomp["defaultAction"] not in PERMISSIVE:
            edges.setdefault(AUDIT[name], {}).update(_edges(seccomp, name, tables[name], default))
    program: list[Instruction] = [(LOAD, 0, 0, 4)]
    for audit, table in merged.items():
        block = [(LOAD, 0, 0, 0), *_compile_table(table, default, edges.get(audit, {}))]
        if len(block) <= 255:
            program += [(JUMP_EQ, 0, len(block), audit), *block]
        else:
            program += [(JUMP_EQ, 1, 0, audit), (JUMP, 0, 0, len(block)), *block]
    program.append((RETURN, 0, 0, KILL_PROCESS))
    if len(program) > 4096:
        raise ValueError("seccomp: the profile is too large for the kernel")
    return b"".join(struct.pack("<HBBI", *instruction) for instruction in program)


Rule = tuple[int, tuple[Condition, ...]]
_Target = int | tuple[Rule, ...]


def _action(name: str, errno_return: int | None) -> int:
    if name not in ACTIONS:
        raise ValueError(f"seccomp: unsupported action {name}")
    base = ACTIONS[name]
    if name in ("SCMP_ACT_ERRNO", "SCMP_ACT_TRACE"):
        base |= (1 if errno_return is None else errno_return) & 0xFFFF
    return base


def _table(
    seccomp: Mapping[str, Any], architecture: str, numbers: Mapping[str, int], default: int
) -> dict[int, _Target]:
    """Return for each call an action, or rules in order.

    As in libseccomp, a rule without arguments takes precedence, and rules also apply to `socketcall` and `ipc`.
    """
    table: dict[int, _Target] = {}

    def add(name: str, action: int, arguments: Sequence[Mapping[str, Any]] | None) -> None:
        number = numbers.get(name)
        if number is None:
            return
        existing = table.get(number)
        if not arguments:
            table[number] = action
        elif not isinstance(existing, int):
            groups = alternatives(arguments, argument_bits(name, architecture, number))
            table[number] = (*(existing or ()), *((action, conditions) for conditions in groups))

    for call in seccomp.get("syscalls") or ():
        action = _action(call["action"], call.get("errnoRet"))
        if action == default:
            continue
        for name in call["names"]:
            add(name, action, call.get("args"))
            # A filter cannot see the arguments of a multiplexed call. In doubt the call is refused.
            if name in MULTIPLEXED and not (call.get("args") and call["action"] in PERMISSIVE):
                multiplexer, selector = MULTIPLEXED[name]
                add(multiplexer, action, [{"index": 0, "op": "SCMP_CMP_EQ", "value": selector}])
    return table


def _edges(seccomp: Mapping[str, Any], architecture: str, numbers: Mapping[str, int], default: int) -> dict[int, int]:
    """Return the actions of calls without a rule, by the number from which they apply.

    Calls that are newer than all those in the profile return ENOSYS, so that programs try an older call; with EPERM
    they would fail. Source: runc libcontainer/seccomp/patchbpf.
    """
    listed = [numbers[name] for call in seccomp.get("syscalls") or () for name in call["names"] if name in numbers]
    first = X32_FIRST if architecture == "SCMP_ARCH_X32" else 0
    return {first: default, max(listed) + 1: NO_SUCH_CALL} if listed else {}


def _compile_table(table: Mapping[int, _Target], default: int, edges: Mapping[int, int]) -> list[Instruction]:
    """Return the binary search over a table's calls. `edges` is the result of `_edges`."""
    ranges: list[tuple[int, _Target]] = []
    following = 0
    otherwise = default

    def start(number: int, target: _Target) -> None:
        if not ranges or ranges[-1][1] != target:
            ranges.append((number, target))

    for number in sorted({*table, *edges}):
        if number > following:
            start(following, otherwise)
        otherwise = edges.get(number, otherwise)
        following = number
        if number in table:
            start(number, table[number])
            following = number + 1
    start(following, otherwise)
    return _search(ranges, default)


def _search(ranges: Sequence[tuple[int, _Target]], default: int) -> list[Instruction]:
    if len(ranges) == 1:
        target = ranges[0][1]
        return [(RETURN, 0, 0, target)] if isinstance(target, int) else _tests(target, default)
    middle = len(ranges) // 2
    low = _search(ranges[:middle], default)
    high = _search(ranges[middle:], default)
    if len(low) <= 255:
        return [(JUMP_GE, len(low), 0, ranges[middle][0]), *low, *high]
    return [(JUMP_GE, 0, 1, ranges[middle][0]), (JUMP, 0, 0, len(low)), *low, *high]


def _tests(rules: Sequence[Rule], default: int) -> list[Instruction]:
    out: list[Instruction] = []
    for action, conditions in rules:
        body: list[Instruction] = []
        misses: list[tuple[int, str]] = []
        for condition in conditions:
            _condition(body, misses, condition)
        end = len(body) + 1
        for position, side in misses:
            code, on_true, on_false, constant = body[position]
            distance = end - position - 1
            body[position] = (
                (code, distance, on_false, constant) if side == "true" else (code, on_true, distance, constant)
            )
        out += [*body, (RETURN, 0, 0, action)]
    return [*out, (RETURN, 0, 0, default)]


def _condition(body: list[Instruction], misses: list[tuple[int, str]], condition: Condition) -> None:
    """Append the test of one argument, high half first. `misses` collects the jumps out of the rule."""
    offset = 16 + 8 * condition.argument
    load_high = [(LOAD, 0, 0, offset + 4) if condition.bits == 64 else (LOAD_CONSTANT, 0, 0, 0)]
    load_low = [(LOAD, 0, 0, offset)]
    if condition.bits < 32:
        load_low.append((AND, 0, 0, (1 << condition.bits) - 1))
    low_test_length = len(load_low) + 1
    high, low = divmod(condition.value, 1 << 32)

    def miss(code: int, constant: int, side: str) -> None:
        misses.append((len(body), side))
        body.append((code, 0, 0, constant))

    match condition.operator:
        case "EQ":
            body += load_high
            miss(JUMP_EQ, high, "false")
            body += load_low
            miss(JUMP_EQ, low, "false")
        case "MASKED_EQ":
            expected_high, expected_low = divmod(condition.expected, 1 << 32)
            for load, mask, expected in ((load_high, high, expected_high), (load_low, low, expected_low)):
                body += [*load, (AND, 0, 0, mask)]
                miss(JUMP_EQ, expected, "false")
        case "NE":
            # If the high half differs, the test of the low half is skipped.
            body += [*load_high, (JUMP_EQ, 0, low_test_length, high), *load_low]
            miss(JUMP_EQ, low, "true")
        case "GT" | "GE" as name:
            body += [*load_high, (JUMP_GT, 1 + low_test_length, 0, high)]
            miss(JUMP_EQ, high, "false")
            body += load_low
            miss(JUMP_GT if name == "GT" else JUMP_GE, low, "false")
        case "LT" | "LE" as name:
            body += load_high
            miss(JUMP_GT, high, "true")
            body += [(JUMP_EQ, 0, low_test_length, high), *load_low]
            miss(JUMP_GE if name == "LT" else JUMP_GT, low, "true")
        case _:
            raise ValueError(f"seccomp: unsupported operator SCMP_CMP_{condition.operator}")
