"""Real system calls in real containers: a seccomp rule cannot be evaded by another way of making the call."""

import errno
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.in_container import HOST_PROGRAMS
from tests.support.engine import Engine, running_engine
from tests.support.servers.registry import tool

IS_ARM = os.uname().machine == "aarch64"
pytestmark = [pytest.mark.root, pytest.mark.parametrize("runtime", ["native", "external"])]
only_on_x86 = pytest.mark.skipif(IS_ARM, reason="has the numbers and instructions of x86")
PROGRAM = """
import ctypes, json, mmap, os, struct, subprocess, sys
libc = ctypes.CDLL(None, use_errno=True)

def native(*arguments):
    return ctypes.get_errno() if libc.syscall(*map(ctypes.c_uint64, arguments)) < 0 else 0

def i386(number, first, second, data=b""):
    MAP_32BIT = 0x40
    page = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE | MAP_32BIT, mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
    address = ctypes.addressof(ctypes.c_char.from_buffer(page))
    # push rbx; mov eax, edi; mov rbx, rsi; mov rcx, rdx; xor edx, edx; int 0x80; pop rbx; ret
    page.write(bytes.fromhex("53 89f8 4889f3 4889d1 31d2 cd80 5b c3").ljust(64) + data)
    int80 = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_uint64] * 3)(address)
    return max(0, -int80(number, first, address + 64 if data else second))

def socketcall(call, *arguments):
    return i386(102, call, 0, struct.pack(f"{len(arguments)}I", *arguments))

def arm(number, first, second):
    # Only a program of its own can be in this mode. It loads r0, r1, r2 and r7 from the words after its code;
    # svc 0; rsb r0, r0, #0; cmp r0, #0; movlt r0, #0; mov r7, #1 (exit); svc 0
    code = "e59f0020 e59f1020 e59f2020 e59f7020 ef000000 e2600000 e3500000 b3a00000 e3a07001 ef000000"
    words = [*(int(word, 16) for word in code.split()), first & 0xFFFFFFFF, second, 0, number]
    start, size = 0x10000, 84 + 4 * len(words)
    header = struct.pack("<16s2H5I6H", b"\\x7fELF\\1\\1\\1", 2, 40, 1, start + 84, 52, 0, 5 << 24, 52, 32, 1, 0, 0, 0)
    segment = struct.pack("<8I", 1, 0, start, start, size, size, 5, start)
    with open(os.open("/tmp/call", os.O_WRONLY | os.O_CREAT, 0o755), "wb") as file:
        file.write(header + segment + struct.pack(f"<{len(words)}I", *words))
    return subprocess.call(["/tmp/call"])

print(json.dumps([globals()[way](*arguments) for way, *arguments in json.loads(sys.argv[1])]))
"""
HIGH = 1 << 32
BITS_32, SECCOMP_32 = ("arm", "SCMP_ARCH_ARM") if IS_ARM else ("i386", "SCMP_ARCH_X86")
SOCKET, SOCKET_32, FCHMOD = (198, 281, 52) if IS_ARM else (41, 359, 91)
SYS_SOCKET, SYS_LISTEN = 1, 4
ARM_SET_TLS, ARM_CACHEFLUSH, ARM_MOUNT = 0xF0005, 0xF0002, 21
STREAM = socket.SOCK_STREAM


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine(f"--add-runtime=external={tool('runc')}") as engine:
        yield engine


def errors_of(engine: Engine, runtime: str, calls: list[tuple[str | int, ...]], *options: str) -> list[int]:
    """Make calls in a container, and return the error number of each; 0 for success."""
    chosen = () if runtime == "native" else (f"--runtime={runtime}",)
    program = ("busybox", "/usr/bin/python3", "-SIc", PROGRAM, json.dumps(calls))
    return json.loads(engine.out("run", "--rm", *chosen, *HOST_PROGRAMS, *options, *program))


def test_the_default_profile_refuses_socket_families_whatever_their_upper_bits(engine: Engine, runtime: str) -> None:
    families = [family | high for family in (socket.AF_VSOCK, socket.AF_ALG, socket.AF_INET) for high in (0, HIGH)]
    calls = [("native", SOCKET, family, STREAM, 0) for family in families]
    calls += [(BITS_32, SOCKET_32, family, STREAM) for family in families]
    assert errors_of(engine, runtime, calls) == ([errno.EPERM] * 4 + [0, 0]) * 2


def test_the_default_profile_refuses_obsolete_and_unknown_socket_families(engine: Engine, runtime: str) -> None:
    families = (socket.AF_AX25, socket.AF_IPX, socket.AF_DECnet, socket.AF_IRDA, 99)
    calls = [("native", SOCKET, family, STREAM, 0) for family in families]
    calls += [(BITS_32, SOCKET_32, family, STREAM) for family in families]
    assert set(errors_of(engine, runtime, calls)) == {errno.EPERM}
    usual = [("native", SOCKET, family, socket.SOCK_DGRAM, 0) for family in (socket.AF_UNIX, socket.AF_NETLINK)]
    assert errors_of(engine, runtime, usual) == [0, 0]


def test_a_users_rules_cannot_be_evaded(engine: Engine, runtime: str, tmp_path: Path) -> None:
    def refuse(name: str, index: int, operator: str, value: int) -> dict[str, object]:
        condition = {"index": index, "op": f"SCMP_CMP_{operator}", "value": value}
        return {"names": [name], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.EDOM, "args": [condition]}

    rules = [refuse("socket", 0, "LE", socket.AF_UNIX), refuse("fchmod", 1, "EQ", 0o4755)]
    profile = {"defaultAction": "SCMP_ACT_ALLOW", "architectures": [SECCOMP_32], "syscalls": rules}
    (tmp_path / "profile.json").write_text(json.dumps(profile))
    calls = [
        ("native", SOCKET, socket.AF_UNIX | HIGH, STREAM, 0),
        ("native", FCHMOD, 99, 0o4755 | 1 << 16),
        ("arm", SOCKET_32, socket.AF_UNIX, STREAM) if IS_ARM else ("socketcall", SYS_SOCKET, socket.AF_UNIX, STREAM, 0),
        ("native", SOCKET, socket.AF_INET, STREAM, 0),
        ("native", FCHMOD, 99, 0o755),
    ]
    errors = errors_of(engine, runtime, calls, f"--security-opt=seccomp={tmp_path}/profile.json")
    assert errors == [errno.EDOM] * 3 + [0, errno.EBADF]


@pytest.mark.skipif(not IS_ARM, reason="has the numbers and instructions of ARM")
def test_32_bit_programs_may_make_the_private_calls_of_arm(engine: Engine, runtime: str) -> None:
    """Every C library for ARM begins with `set_tls`."""
    calls = [("arm", ARM_SET_TLS, 0, 0), ("arm", ARM_CACHEFLUSH, 0x10000, 0x10010), ("arm", ARM_MOUNT, 0, 0)]
    assert errors_of(engine, runtime, calls) == [0, 0, errno.EPERM]


@only_on_x86
def test_socketcall_creates_no_socket_under_an_egress_list(engine: Engine, runtime: str) -> None:
    """Without a list it does, as with Docker, because 32-bit programs need it."""
    calls = [
        ("socketcall", SYS_SOCKET, socket.AF_UNIX, STREAM, 0),
        ("socketcall", SYS_LISTEN, 99, 0),
        (BITS_32, SOCKET_32, socket.AF_INET, STREAM),
    ]
    assert errors_of(engine, runtime, calls) == [0, errno.EBADF, 0]
    egress = "--security-opt=egress=192.0.2.1:80"
    owner = engine.out("run", "-d", egress, "busybox", "sleep", "999")
    for option in (egress, f"--network=container:{owner}"):
        assert errors_of(engine, runtime, calls, option) == [errno.EACCES, errno.EBADF, 0]
