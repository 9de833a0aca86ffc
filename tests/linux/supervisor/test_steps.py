"""Lists of system calls, without a kernel: a model of the runner follows them."""

from __future__ import annotations

import errno
import json
import struct
from collections.abc import Callable
from importlib import resources
from typing import Any

import pytest

from engine.drivers.interfaces.runtime import ExecLaunch, Stdio
from engine.drivers.linux.runtime import plan
from engine.drivers.linux.runtime.mount_options import mount_entry
from engine.drivers.linux.seccomp.compiler import LAST_STEPS
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.init.child import Settings
from engine.drivers.linux.supervisor.protocol import wire
from engine.drivers.linux.supervisor.runner import rootfs_steps, steps
from engine.drivers.linux.supervisor.runner import step_list as s

NAMES = {number: name for name, number in kernel.NUMBERS.items()} | {s.NOTE: "note"}
SETTINGS = Settings(b"/run/rootfs", [], (), -1)


def follow(listed: bytes, error_of: Callable[[str], int] = lambda name: 0) -> list[str]:
    """Return the system calls that a list makes. Every comparison with a register holds."""
    calls, at = [], 0
    while at < len(listed):
        size, skip, number, count, _, expected = s.HEADER.unpack_from(listed, at)
        values = struct.unpack_from(f"{count}q", listed, at + s.HEADER.size)
        kinds = listed[at + s.HEADER.size + 8 * count :][:count]
        assert size % 8 == 0
        assert all(word < size for word, kind in zip(values, kinds, strict=False) if kind == s.OFFSET)
        if number == s.COMPARE:
            error = errno.ECANCELED if kinds[0] == s.VALUE and values[0] & values[1] != values[2] else 0
        else:
            calls.append(NAMES[number])
            error = error_of(calls[-1])
        if error and expected not in (error, s.ANY_ERROR):
            return [*calls, "declined"]
        at += size + (skip if error else 0)
    assert at == len(listed)
    return calls


def exec_list(**changes: Any) -> bytes:
    process = {"args": ["sh"], "env": ["PATH=/sbin:/bin"], "user": {"uid": 7, "gid": 7}}
    planned = plan.exec_plan(ExecLaunch(exec_id="e", container_id="c", process=process, stdio=Stdio(tty=True)))
    planned |= {"user_namespace": None, "namespaces": kernel.EXEC_NAMESPACES, "cgroup": {"into": "", "join": (9,)}}
    planned["process"] |= {"seccomp": bytes(8), "seccomp_early": True, **changes}
    return steps.exec_process(planned, SETTINGS, waits=True)


def test_the_numbers_of_system_calls_are_the_kernels() -> None:
    tables = json.loads((resources.files("engine.drivers.linux.seccomp") / "data/syscalls.json").read_text())
    for name, numbers in kernel.NUMBERS_BY_MACHINE.items():
        assert numbers == tuple(tables[f"SCMP_ARCH_{machine.upper()}"][name] for machine in kernel.MACHINES)


@pytest.mark.parametrize(
    ("error", "calls"), [(0, ["read", "setsid"]), (errno.ENOENT, ["write", "setsid"]), (errno.EPERM, ["declined"])]
)
def test_only_the_expected_error_takes_the_other_branch(error: int, calls: list[str]) -> None:
    listed = s.branch(s.call("chdir", "/x"), errno.ENOENT, then=s.call("read"), otherwise=s.call("write"))
    assert follow(listed + s.call("setsid"), lambda name: error * (name == "chdir")) == ["chdir", *calls]


def test_an_exec_enters_the_pid_namespace_last() -> None:
    calls = follow(exec_list())
    before, inside = calls[: calls.index("clone")], calls[calls.index("clone") + 1 :]
    order = ["setns", "madvise", "close_range", "shutdown", "seccomp", "read", "chdir", "setresuid", "capset"]
    assert [name for name in before if name in order] == order
    assert set(inside) == {"prctl", "ppoll", "note", "setsid", "ioctl", "statx", "faccessat", "execve"}


def test_a_filter_is_followed_only_by_what_it_is_known_to_allow() -> None:
    early = follow(exec_list())
    assert set(early[early.index("seccomp") + 1 :]) <= LAST_STEPS | {"clone", "note"}
    assert follow(exec_list(seccomp_early=False))[-3:] == ["seccomp", "capset", "execve"]
    assert follow(exec_list(seccomp_early=False, no_new_privileges=True))[-2:] == ["seccomp", "execve"]


@pytest.mark.parametrize("name", ["setns", "close_range", "seccomp", "setgroups", "setresuid", "capset", "faccessat"])
def test_no_program_runs_after_a_failed_step(name: str) -> None:
    calls = follow(exec_list(), lambda call: errno.EPERM * (call == name))
    assert calls[-1] == "declined"
    assert "execve" not in calls


@pytest.mark.parametrize(
    "changes",
    [
        {"uid": 1 << 32}, {"uid": -1}, {"gid": 0xFFFFFFFF}, {"groups": [1 << 32]}, {"cwd": "/a\0b"}, {"args": [""]},
        {"env": ["=1"]}, {"env": ["A=" + "x" * s.BYTES_MAX]}, {"env": ["PATH=" + ":" * 9999]},
        {"rlimits": [(7, 1 << 64, 1)]},
    ],
)  # fmt: skip
def test_values_that_the_kernel_would_cut_need_the_fallback(changes: dict[str, Any]) -> None:
    with pytest.raises(s.UnsupportedError):
        exec_list(**changes)


@pytest.mark.parametrize("path", ["/", "/proc", "//proc/./sys", "proc/self/attr", "/a/../proc/sys", "/a" * 99])
def test_doubtful_mount_points_need_the_fallback(path: str) -> None:
    mounts = [mount_entry({"type": "tmpfs", "destination": path})]
    planned: Any = {"propagation": kernel.MS_SLAVE, "rootfs": {"lowers": [], "upper": "/u"}, "mounts": mounts}
    with pytest.raises(s.UnsupportedError):
        rootfs_steps.tree(planned | {"container_id": "c", "user_namespace": None}, "/run/rootfs")


@pytest.mark.parametrize("source", ["/c/{}/hosts", "/{0}{0}/<i", "/plain", "/{}/" + s.ANY_ID.decode()])
def test_shared_steps_are_those_of_each_container(source: str) -> None:
    for container in ("a" * 64, "b1" * 32, "c"):
        entry = mount_entry({"destination": f"/{container}/x", "source": source.format(container), "type": "bind"})
        assert s.shared(rootfs_steps._mount, entry, container) == rootfs_steps._mount(wire.encode(entry))
