"""A small interpreter of classic BPF runs the compiled filter: the results match the profile."""

import json
import operator
import re
import struct
import subprocess
from pathlib import Path
from typing import Any

import pytest

from engine.aggregates.values.container import capabilities
from engine.daemon.host_facts import SECCOMP_PROFILE
from engine.drivers.linux.seccomp import compiler
from engine.drivers.linux.seccomp.arguments import argument_bits, for_libseccomp
from engine.drivers.linux.seccomp.compiler import ACTIONS, AUDIT, LAST_STEPS, compile_filter, filter_of
from engine.formats.oci import seccomp as profiles

DEFAULT_PROFILE = json.loads(SECCOMP_PROFILE.read_bytes())
ALLOW = ACTIONS["SCMP_ACT_ALLOW"]
EPERM = ACTIONS["SCMP_ACT_ERRNO"] | 1
KILL = 0x80000000
X86_64, X86 = 0xC000003E, 0x40000003


def run(program: bytes, number: int, *arguments: int, audit: int = X86_64) -> int:
    padded = [*arguments, *([0] * (6 - len(arguments)))]
    data = struct.pack("<IIQ6Q", number, audit, 0, *(value & (1 << 64) - 1 for value in padded))
    instructions = list(struct.iter_unpack("<HBBI", program))
    accumulator, position = 0, 0
    while True:
        code, on_true, on_false, constant = instructions[position]
        position += 1
        if code == 0x20:
            (accumulator,) = struct.unpack_from("<I", data, constant)
        elif code == 0x00:
            accumulator = constant
        elif code == 0x54:
            accumulator &= constant
        elif code == 0x05:
            position += constant
        elif code == 0x06:
            return constant
        else:
            holds = {0x15: accumulator == constant, 0x25: accumulator > constant, 0x35: accumulator >= constant}[code]
            position += on_true if holds else on_false


def rule(operator: str, value: int, second: int = 0) -> dict[str, Any]:
    argument = {"index": 1, "op": f"SCMP_CMP_{operator}", "value": value, "valueTwo": second}
    call = {"names": ["write"], "action": "SCMP_ACT_ALLOW", "args": [argument]}
    return {"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [call]}


BIG = 5 << 32 | 7
VALUES = [0, 1, 6, 7, 8, 5 << 32, BIG - 1, BIG, BIG + 1, 6 << 32, 4 << 32 | 9, (1 << 64) - 1]


@pytest.mark.parametrize(
    ("operator", "holds"),
    [
        ("EQ", lambda a: a == BIG),
        ("NE", lambda a: a != BIG),
        ("LT", lambda a: a < BIG),
        ("LE", lambda a: a <= BIG),
        ("GT", lambda a: a > BIG),
        ("GE", lambda a: a >= BIG),
        ("MASKED_EQ", lambda a: a & BIG == 5),
    ],
)
def test_operators_compare_all_64_bits(operator: str, holds: Any) -> None:
    program = compile_filter(rule(operator, BIG, 5), "x86_64")
    assert [run(program, 1, 0, value) == ALLOW for value in VALUES] == [holds(value) for value in VALUES]


@pytest.fixture(scope="module")
def docker() -> bytes:

    resolved = profiles.for_process(DEFAULT_PROFILE, frozenset(capabilities.DEFAULT), "x86_64", (6, 1))
    return compile_filter(resolved, "x86_64")


def test_dockers_profile_allows_and_refuses(docker: bytes) -> None:
    assert run(docker, 0) == run(docker, 59) == ALLOW
    mount, unshare, chroot, clone, clone3, personality, socket = 165, 272, 161, 56, 435, 135, 41
    assert [run(docker, number) for number in (mount, unshare)] == [EPERM, EPERM]
    assert run(docker, chroot) == ALLOW
    assert run(docker, clone, 17) == ALLOW
    assert run(docker, clone, 0x10000000 | 17) == EPERM
    assert run(docker, clone3) == ACTIONS["SCMP_ACT_ERRNO"] | 38
    assert [run(docker, personality, value) == ALLOW for value in (0, 8, 1, 0xFFFFFFFF)] == [True, True, False, True]
    refused = [family for family in range(48) if run(docker, socket, family) != ALLOW]
    assert refused == [3, 4, 5, 6, 11, 12, 19, 20, 23, 25, 34, 37, 38, 40, 46, 47]


def test_a_filter_is_loaded_early_only_if_it_allows_the_remaining_setup_calls() -> None:
    """Otherwise a strict profile would have to allow more than with runc."""
    docker = profiles.for_process(DEFAULT_PROFILE, frozenset(capabilities.DEFAULT), "x86_64", (6, 1))
    assert filter_of(docker, "x86_64").early
    steps = LAST_STEPS | {"clone"}
    allowed = {"names": sorted(steps), "action": "SCMP_ACT_ALLOW"}
    narrow = {"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [allowed]}
    assert filter_of(narrow, "x86_64").early
    for name in steps:
        without = {"names": sorted(steps - {name}), "action": "SCMP_ACT_ALLOW"}
        assert not filter_of({"defaultAction": "SCMP_ACT_ERRNO", "syscalls": [without]}, "x86_64").early
    condition = {"index": 0, "op": "SCMP_CMP_EQ", "value": 1}
    for rule in (
        {"names": ["prctl"], "action": "SCMP_ACT_ERRNO"},
        {"names": ["write"], "action": "SCMP_ACT_KILL", "args": [condition]},
    ):
        assert not filter_of({**narrow, "syscalls": [allowed, rule]}, "x86_64").early
        assert not filter_of({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [rule]}, "x86_64").early
    elsewhere = {"names": ["reboot"], "action": "SCMP_ACT_KILL"}
    assert filter_of({"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [elsewhere]}, "x86_64").early


def test_other_architectures_have_their_own_numbers_and_unknown_ones_are_killed(docker: bytes) -> None:
    assert run(docker, 4, audit=X86) == ALLOW  # write of i386
    assert run(docker, 21, audit=X86) == EPERM  # mount of i386
    assert run(docker, 0x40000000 | 1) == ALLOW  # write of x32
    assert run(docker, 1, audit=0xC00000B7) == KILL


def test_conditions_on_one_argument_are_alternatives(docker: bytes) -> None:
    both = rule("EQ", 1)

    both["syscalls"][0]["args"] = [*both["syscalls"][0]["args"], {"index": 1, "op": "SCMP_CMP_EQ", "value": 2}]
    program = compile_filter(both, "x86_64")
    assert [run(program, 1, 0, value) == ALLOW for value in (1, 2, 3)] == [True, True, False]


def test_profiles_that_cannot_be_compiled_are_refused() -> None:
    with pytest.raises(ValueError, match="SCMP_ACT_NOTIFY"):
        compile_filter({"defaultAction": "SCMP_ACT_NOTIFY"}, "x86_64")


def test_system_calls_newer_than_the_profile_return_enosys(docker: bytes) -> None:
    """After ENOSYS a libc uses the old system call instead; after EPERM it fails."""
    no_such_call = ACTIONS["SCMP_ACT_ERRNO"] | 38
    for audit in (X86_64, X86):
        assert [run(docker, number, audit=audit) for number in (600, 0x3FFFFFFF)] == [no_such_call] * 2
    assert run(docker, 0x40000000 | 600) == no_such_call
    assert run(docker, 0x40000000 | 165) == EPERM  # mount of x32
    open_profile = {"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [{"names": ["mount"], "action": "SCMP_ACT_ERRNO"}]}
    assert run(compile_filter(open_profile, "x86_64"), 600) == ALLOW


def test_programs_of_i386_have_sockets_and_shared_memory(docker: bytes) -> None:
    socket, connect, semget, shmat, msgctl = 359, 362, 393, 397, 402
    assert [run(docker, number, 2, audit=X86) for number in (socket, connect, semget, shmat, msgctl)] == [ALLOW] * 5
    assert run(docker, socket, 38, audit=X86) != ALLOW  # AF_ALG


NUMBERS = json.loads((Path(compiler.__file__).parent / "data/syscalls.json").read_text())
COMPARISONS = {name: getattr(operator, name.lower()) for name in ("EQ", "NE", "LT", "LE", "GT", "GE")}
NARROW_VALUES = [low | high for low in (0, 39, 40, 41, 0xFFFF) for high in (0, 1 << 16, 1 << 31, 1 << 32, 1 << 63)]


def refusing(name: str, *conditions: tuple[int, str, int], architecture: str = "X86_64") -> dict[str, Any]:
    arguments = [{"index": index, "op": f"SCMP_CMP_{op}", "value": value} for index, op, value in conditions]
    call = {"names": [name], "action": "SCMP_ACT_ERRNO", "args": arguments}
    return {"defaultAction": "SCMP_ACT_ALLOW", "architectures": [f"SCMP_ARCH_{architecture}"], "syscalls": [call]}


@pytest.mark.parametrize(
    ("architecture", "name", "index", "bits"),
    [
        ("X86_64", "socket", 0, 32),
        ("X86_64", "ioctl", 1, 32),
        ("X86_64", "ioctl", 2, 64),
        ("X86_64", "clone", 0, 32),
        ("X86_64", "fchmod", 1, 16),
        ("X86", "lseek", 1, 32),
        ("X86", "setuid", 0, 16),
        ("X86", "setuid32", 0, 32),
        ("X32", "lseek", 1, 64),
        ("X32", "ioctl", 2, 32),
        ("AARCH64", "socket", 0, 32),
        ("ARM", "fchown", 2, 16),
    ],
)
def test_only_the_bits_that_the_kernel_reads_are_compared(architecture: str, name: str, index: int, bits: int) -> None:
    number, audit = NUMBERS[f"SCMP_ARCH_{architecture}"][name], AUDIT[f"SCMP_ARCH_{architecture}"]
    for op, holds in COMPARISONS.items():
        program = compile_filter(refusing(name, (index, op, 40), architecture=architecture), "x86_64")
        refused = [run(program, number, *[0] * index, value, audit=audit) == EPERM for value in NARROW_VALUES]
        assert refused == [holds(value % (1 << bits), 40) for value in NARROW_VALUES], op


def test_a_negative_value_matches_with_and_without_its_sign_extension() -> None:
    program = compile_filter(refusing("openat", (0, "EQ", (1 << 64) - 100)), "x86_64")
    assert [run(program, 257, value) for value in (-100, (1 << 32) - 100, 100)] == [EPERM, EPERM, ALLOW]


@pytest.mark.parametrize("op", COMPARISONS)
@pytest.mark.parametrize("limit", [0, 40, 0xFFFFFFFF, 1 << 32, 1 << 40])
def test_external_runtimes_get_masks_that_mean_the_same(op: str, limit: int) -> None:
    rules = for_libseccomp(refusing("socket", (0, op, limit)))["syscalls"]
    masks = [condition for rule in rules for condition in rule["args"]]
    assert all(mask["op"] == "SCMP_CMP_MASKED_EQ" and 0 <= mask["value"] < 1 << 32 for mask in masks)
    for value in (*NARROW_VALUES, 0xFFFFFFFF):
        matches = any(value & mask["value"] == mask["valueTwo"] for mask in masks)
        assert matches == COMPARISONS[op](value % (1 << 32), limit), value


def test_a_refused_call_is_refused_through_its_multiplexer() -> None:
    socketcall, ipc, sys_socket, sys_bind, shmget = 102, 117, 1, 2, 23
    program = compile_filter(refusing("socket", (0, "EQ", 40), architecture="X86"), "x86_64")
    assert [run(program, socketcall, call, audit=X86) for call in (sys_socket, sys_bind)] == [EPERM, ALLOW]
    program = compile_filter(refusing("shmget", architecture="X86"), "x86_64")
    assert [run(program, ipc, call, audit=X86) for call in (shmget, shmget | 1 << 16, 1)] == [EPERM, EPERM, ALLOW]


@pytest.mark.root
def test_no_argument_is_compared_with_more_bits_than_this_kernel_declares() -> None:
    script = "mount -t tracefs none /sys/kernel/tracing && cat /sys/kernel/tracing/events/syscalls/sys_enter_*/format"
    formats = subprocess.run(["unshare", "-m", "sh", "-c", script], capture_output=True, text=True, check=False).stdout
    if not formats:
        pytest.skip("the kernel does not describe its system calls")
    wide = re.compile(r"\*|long|size_t|off_t|64|aio_context_t|cap_user_")
    for name, description in re.findall(r"name: sys_enter_(\w+)(.*?)print fmt", formats, re.DOTALL):
        if name in NUMBERS["SCMP_ARCH_X86_64"]:
            types = re.findall(r"field:(?!__data_loc)(.*) \w+;", description)[5:]
            declared = [16 if kind == "umode_t" else 64 if wide.search(kind) else 32 for kind in types]
            assert all(map(operator.le, argument_bits(name), declared, strict=False)), name
