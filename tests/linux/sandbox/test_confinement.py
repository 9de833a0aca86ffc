"""A worker that runs an attacker's code finds no file of the host, no network and no other process."""

import os
import select
import shutil
import signal
import socket
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from engine.drivers.linux.sandbox.cgroups import PREFIX
from engine.drivers.linux.sandbox.launcher import PIPE, Launcher, Task, cgroup_hierarchies
from engine.drivers.linux.sandbox.policy import Policy
from engine.drivers.linux.sandbox.trees import Bind, OpenFile
from engine.drivers.linux.storage import git
from engine.drivers.linux.storage.workers import READ_TREES, WRITE_FILES
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.confinement import landlock
from engine.lib.errors import DriverError
from tests.architecture.imports import ROOT
from tests.support.processes import children, descendants
from tests.support.security.workers import INTRUDER, MOST_RIGHTS, NO_LANDLOCK, launcher, run_code, workers_below

__all__ = ["launcher"]  # fixtures

pytestmark = pytest.mark.root


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """Return the tree of a task, with a file of the host beside it."""
    (tmp_path / "marker").write_text("of the host")
    (tmp_path / "tree").mkdir()
    (tmp_path / "tree/own").touch()
    return tmp_path / "tree"


async def attempt(launcher: Launcher, statements: list[str], policy: Policy = MOST_RIGHTS, **fields: object) -> Any:
    task = Task(f"{INTRUDER}:attempt", dict, object, policy, (NO_LANDLOCK,))
    return await launcher.run(task({**fields, "statements": statements}))


async def test_only_the_trees_of_the_task_are_reachable(launcher: Launcher, tree: Path) -> None:
    code = "result = reachable_files('/', tree)"
    assert await run_code(launcher, code, tree=Bind(str(tree), writable=True)) == ["own"]


async def test_trees_on_one_mount_show_nothing_of_their_parents(launcher: Launcher, tree: Path) -> None:
    parent = tree.parent
    (parent / "other/diff").mkdir(parents=True)
    (parent / "other/note").touch()
    first, second = (
        Bind(str(path), writable=True, shared_parent=str(parent)) for path in (tree, parent / "other/diff")
    )
    code = "os.link(first + '/own', second + '/link'); result = reachable_files('/', first, second)"
    assert await run_code(launcher, code, first=first, second=second) == ["link", "own"]


async def test_a_worker_cannot_escape_its_root(launcher: Launcher, tree: Path) -> None:
    disk = os.stat(tree).st_dev
    with socket.create_server(("127.0.0.1", 0)) as server:
        statements = [
            "open(tree + '/allowed', 'w')",
            f"open({str(tree.parent / 'marker')!r})",
            f"os.mknod(tree + '/disk', {stat.S_IFBLK | 0o600}, {disk}); open(tree + '/disk')",
            "os.mknod(tree + '/null', 0o20600, os.makedev(1, 3)); open(tree + '/null')",
            "open_by_handle(tree)",
            "os.chroot(tree)",
            "os.mkdir('/new')",
            "os.stat('/proc/self/exe')",
            "os.stat('/proc/1')",
            "checked(libc.mount(b'proc', tree.encode(), b'proc', 0, None))",
            "checked(libc.umount2(tree.encode(), 2))",
            "checked(libc.unshare(0x10000000))",
            "checked(libc.setns(0, 0))",
            "checked(libc.sethostname(b'x', 1))",
            "checked(libc.ptrace(0, 0, 0, 0))",
            "checked(libc.shmget(0, 4096, 0o600))",
            "os.setuid(1)",
            f"os.kill({os.getpid()}, 0)",
            "os.kill(-1, 0)",
            "checked(libc.fcntl(os.open(tree + '/own', os.O_RDWR), 1024, 1))",  # F_SETLEASE
            f"checked(libc.syscall(434, {os.getpid()}, 0))",  # pidfd_open
            f"os.getpriority(os.PRIO_PROCESS, {os.getpid()})",
            f"socket.socket().connect({server.getsockname()})",
            "socket.socket(socket.AF_UNIX)",
            "socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)",
            "open(tree + '/code.py', 'w'); os.chdir(tree); import code",
        ]
        assert await attempt(launcher, statements, tree=Bind(str(tree), writable=True)) == statements[:1]


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
async def test_git_has_the_network_and_little_else(launcher: Launcher, tree: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        statements = [
            f"socket.socket().connect({server.getsockname()})",
            "socket.socket(socket.AF_UNIX)",
            "socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)",
            f"os.kill({os.getpid()}, 0)",
            "socket.socketpair(type=socket.SOCK_DGRAM)",
            "os.chown(tree, 1, 1)",
            "os.chmod('/dev/null', 0o666)",
            "open('/usr/new', 'w')",
            "os.stat('/etc/shadow')",
            "os.stat('/etc/ssl/private')",
            "os.stat('/root')",
        ]
        fields = {"tree": Bind(str(tree), writable=True), "host": git._host_trees()}
        assert await attempt(launcher, statements, git.POLICY, **fields) == statements[:1]


async def test_a_worker_reaches_no_other_through_its_process_group(launcher: Launcher) -> None:
    code = "os.write(2, b'{\"ready\": 1}\\n'); os.read(0, 1); result = os.nice(0)"
    async with launcher.start(
        Task(f"{INTRUDER}:run_code", dict, object, READ_TREES)({"code": code}), stdin=PIPE
    ) as victim:
        await victim.ready()
        await run_code(launcher, "os.setpriority(os.PRIO_PGRP, 0, 19); os.kill(0, 9)", git.POLICY)
        await victim.stdin.aclose()
        assert await victim.outcome() == os.nice(0)


async def test_read_only_trees_cannot_be_changed(launcher: Launcher, tree: Path) -> None:
    statements = ["os.read(0, 1)", "os.fchmod(0, 0o4777)", "open('/proc/self/fd/0', 'w')", "os.chmod(tree, 0o777)"]
    task = Task(f"{INTRUDER}:attempt", dict, object, MOST_RIGHTS, (NO_LANDLOCK,))
    with open(tree.parent / "marker") as blob:
        fields = {"statements": statements, "tree": Bind(str(tree))}
        assert await launcher.run(task(fields), stdin=blob.fileno()) == statements[:1]


async def test_a_task_that_writes_blobs_can_make_only_regular_files(launcher: Launcher, tree: Path) -> None:
    statements = ["open(tree + '/0', 'w')", "os.symlink('/etc/shadow', tree + '/1')", "os.mkfifo(tree + '/2')"]
    assert await attempt(launcher, statements, WRITE_FILES, tree=Bind(str(tree), writable=True)) == statements[:1]


@pytest.mark.skipif(landlock.version() < 2, reason="the kernel has no Landlock")
async def test_landlock_holds_if_a_descriptor_of_the_host_slips_in(launcher: Launcher, tree: Path) -> None:
    fd = os.open(tree, os.O_PATH)
    fields = {"statements": ["os.open('../marker', os.O_RDONLY, dir_fd=fd)"], "fd": OpenFile(fd)}
    assert await launcher.run(Task(f"{INTRUDER}:attempt", dict, object, MOST_RIGHTS)(fields)) == []
    assert await launcher.run(Task(f"{INTRUDER}:attempt", dict, object, MOST_RIGHTS, (NO_LANDLOCK,))(fields)) != []
    os.close(fd)


@pytest.mark.parametrize(
    ("limits", "code", "message"),
    [
        ({"heap_bytes": 200 << 20}, "bytes(300 << 20)", "exceeded its memory limit of 200 MiB"),
        ({"heap_bytes": 200 << 20}, "a = b'x' * (120 << 20); os.abort()", "exceeded its memory limit of 200 MiB"),
        ({}, "os.abort()", "the worker ended with status"),
        ({"memory_bytes": 32 << 20}, "b'x' * (100 << 20)", "exceeded its memory limit of 32 MiB"),
        ({"processes": 4}, "for _ in range(9): os.fork() or time.sleep(99)", "exceeded its limit of 4 processes"),
        ({}, "for _ in range(70): os.write(2, bytes(1 << 20))", "result exceeds the limit of 64 MiB"),
        ({}, "result = [{}] * 600_000", "result exceeds the limit of 1000000 values"),
    ],
    ids=["heap", "crash near the limit", "other crash", "cgroup", "processes", "report", "values"],
)
async def test_a_worker_that_hits_a_limit_fails_with_its_name(
    launcher: Launcher, limits: dict[str, int], code: str, message: str
) -> None:
    with pytest.raises(DriverError, match=message):
        await run_code(launcher, code, replace(MOST_RIGHTS, **limits))
    assert await run_code(launcher, "result = 1") == 1


@pytest.mark.parametrize("line", [b"[]", b'{"error": 1}', b'{"error": {"kind": "x"}}', b"[" * 99_999, b"\xff"], ids=len)
async def test_a_false_report_fails_only_its_task(launcher: Launcher, line: bytes) -> None:
    with pytest.raises(DriverError):
        await run_code(launcher, f"os.write(2, {line!r} + b'\\n'); os._exit(0)")


async def test_a_worker_that_reports_a_result_and_goes_on_is_dead_when_its_caller_continues(launcher: Launcher) -> None:
    others = children()
    await run_code(launcher, "os.fork() or time.sleep(99); os.write(2, b'{\"result\": 1}\\n'); time.sleep(99)")
    (keeper,) = children() - others
    assert not workers_below(keeper)


async def test_a_worker_that_closes_its_reports_does_not_hold_its_request(launcher: Launcher) -> None:
    with pytest.raises(DriverError, match="ended with status"):
        await run_code(launcher, "os.close(1); os.close(2); time.sleep(999)")


async def test_a_killed_fork_server_fails_its_tasks_and_is_replaced(launcher: Launcher) -> None:
    others = children()
    code = "os.write(2, b'{\"ready\": 1}\\n'); os.read(0, 1)"
    async with launcher.start(
        Task(f"{INTRUDER}:run_code", dict, object, READ_TREES)({"code": code}), stdin=PIPE
    ) as worker:
        await worker.ready()
        (keeper,) = children() - others
        os.kill(descendants(keeper)[0], signal.SIGKILL)
        with pytest.raises(DriverError, match="the fork server has exited"):
            await worker.outcome()
    assert await run_code(launcher, "result = 1") == 1


ENGINE = f"""
import trio
from engine.drivers.linux.sandbox.launcher import Launcher, Task
from engine.drivers.linux.sandbox.policy import Policy

async def main():
    code = "os.write(2, b'{{\\"ready\\": 1}}' + bytes([10])); time.sleep(99)"
    async with Launcher().start(Task("{INTRUDER}:run_code", dict, object, Policy())({{"code": code}})) as worker:
        await worker.ready()
        print(flush=True)
        await trio.sleep_forever()

trio.run(main)
"""


def test_workers_and_their_cgroups_end_with_the_engine() -> None:
    """One that stayed would still write while the next engine recovers."""
    with subprocess.Popen([sys.executable, "-c", ENGINE], stdout=subprocess.PIPE, cwd=ROOT) as engine:
        try:
            engine.stdout.readline()
            (worker,) = workers_below(engine.pid)
            cgroup = PREFIX + Path(f"/proc/{worker}/cgroup").read_text().partition(PREFIX)[2].split()[0]
            pidfds = [kernel.pidfd_open(pid) for pid in descendants(engine.pid)]
        finally:
            engine.kill()
    for pidfd in pidfds:
        assert select.select([pidfd], [], [], 30)[0]
        os.close(pidfd)
    assert not [path for path in cgroup_hierarchies().directories if Path(path, cgroup).exists()]


async def test_a_cancelled_task_leaves_no_descriptor(launcher: Launcher) -> None:
    await run_code(launcher, "")
    before = os.listdir("/proc/self/fd")
    for delay_s in (0, 0.001, 0.05):
        with trio.move_on_after(delay_s):
            await run_code(launcher, "time.sleep(99)")
    assert set(os.listdir("/proc/self/fd")) <= set(before)
