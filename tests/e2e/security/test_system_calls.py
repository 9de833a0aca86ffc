"""Real system calls in real containers: a seccomp rule cannot be evaded by another way of making the call."""

from __future__ import annotations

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

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(os.uname().machine != "x86_64", reason="has the numbers and instructions of x86"),
    pytest.mark.parametrize("runtime", ["native", "external"]),
]
PROGRAM = """
import ctypes, json, mmap, struct, sys
libc = ctypes.CDLL(None, use_errno=True)
MAP_32BIT = 0x40
page = mmap.mmap(-1, 4096, mmap.MAP_PRIVATE | MAP_32BIT, mmap.PROT_READ | mmap.PROT_WRITE | mmap.PROT_EXEC)
address = ctypes.addressof(ctypes.c_char.from_buffer(page))
# push rbx; mov eax, edi; mov rbx, rsi; mov rcx, rdx; xor edx, edx; int 0x80; pop rbx; ret
page.write(bytes.fromhex("53 89f8 4889f3 4889d1 31d2 cd80 5b c3"))
int80 = ctypes.CFUNCTYPE(ctypes.c_int, *[ctypes.c_uint64] * 3)(address)

def x86_64(*arguments):
    return ctypes.get_errno() if libc.syscall(*map(ctypes.c_uint64, arguments)) < 0 else 0

def i386(*arguments):
    return max(0, -int80(*arguments))

def socketcall(call, *arguments):
    struct.pack_into(f"{len(arguments)}I", page, 64, *arguments)
    return i386(102, call, address + 64)

print(json.dumps([globals()[way](*arguments) for way, *arguments in json.loads(sys.argv[1])]))
"""
HIGH = 1 << 32
SOCKET, SOCKET_I386, FCHMOD, SYS_SOCKET, SYS_LISTEN = 41, 359, 91, 1, 4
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
    calls = [("x86_64", SOCKET, family, STREAM, 0) for family in families]
    calls += [("i386", SOCKET_I386, family, STREAM) for family in families]
    assert errors_of(engine, runtime, calls) == ([errno.EPERM] * 4 + [0, 0]) * 2


def test_a_users_rules_cannot_be_evaded(engine: Engine, runtime: str, tmp_path: Path) -> None:
    def refuse(name: str, index: int, operator: str, value: int) -> dict[str, object]:
        condition = {"index": index, "op": f"SCMP_CMP_{operator}", "value": value}
        return {"names": [name], "action": "SCMP_ACT_ERRNO", "errnoRet": errno.EDOM, "args": [condition]}

    rules = [refuse("socket", 0, "LE", socket.AF_UNIX), refuse("fchmod", 1, "EQ", 0o4755)]
    profile = {"defaultAction": "SCMP_ACT_ALLOW", "architectures": ["SCMP_ARCH_X86"], "syscalls": rules}
    (tmp_path / "profile.json").write_text(json.dumps(profile))
    calls = [
        ("x86_64", SOCKET, socket.AF_UNIX | HIGH, STREAM, 0),
        ("x86_64", FCHMOD, 99, 0o4755 | 1 << 16),
        ("socketcall", SYS_SOCKET, socket.AF_UNIX, STREAM, 0),
        ("x86_64", SOCKET, socket.AF_INET, STREAM, 0),
        ("x86_64", FCHMOD, 99, 0o755),
    ]
    errors = errors_of(engine, runtime, calls, f"--security-opt=seccomp={tmp_path}/profile.json")
    assert errors == [errno.EDOM] * 3 + [0, errno.EBADF]


def test_socketcall_creates_no_socket_under_an_egress_list(engine: Engine, runtime: str) -> None:
    """Without a list it does, as with Docker, because 32-bit programs need it."""
    calls = [
        ("socketcall", SYS_SOCKET, socket.AF_UNIX, STREAM, 0),
        ("socketcall", SYS_LISTEN, 99, 0),
        ("i386", SOCKET_I386, socket.AF_INET, STREAM),
    ]
    assert errors_of(engine, runtime, calls) == [0, errno.EBADF, 0]
    egress = "--security-opt=egress=192.0.2.1:80"
    owner = engine.out("run", "-d", egress, "busybox", "sleep", "999")
    for option in (egress, f"--network=container:{owner}"):
        assert errors_of(engine, runtime, calls, option) == [errno.EACCES, errno.EBADF, 0]
