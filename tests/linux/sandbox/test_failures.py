"""A worker that cannot start, or that fails, gives its request a clear error, and the next task runs."""

import errno
import os
import resource
import signal
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from engine.drivers.linux.sandbox import launcher as launcher_module
from engine.drivers.linux.sandbox.cgroups import Hierarchies
from engine.drivers.linux.sandbox.launcher import PIPE, Launcher, SandboxError, Task
from engine.drivers.linux.sandbox.protocol import DESCRIPTORS_MAX
from engine.drivers.linux.sandbox.trees import Bind, OpenFile
from engine.drivers.linux.supervisor import kernel
from engine.lib.errors import DriverError, ErrorKind
from tests.support.processes import children, descendants
from tests.support.security.workers import INTRUDER, MOST_RIGHTS, launcher, run_code, workers_below

pytestmark = pytest.mark.root
__all__ = ["launcher"]
RUN_CODE = Task(f"{INTRUDER}:run_code", dict, object, MOST_RIGHTS)


async def kill(pid: int) -> None:
    with open(kernel.pidfd_open(pid), "rb", buffering=0) as pidfd:
        os.kill(pid, signal.SIGKILL)
        await trio.lowlevel.wait_readable(pidfd)


async def test_a_task_whose_module_is_missing_fails_alone(launcher: Launcher) -> None:
    """As after an upgrade of the package under a running engine."""
    with pytest.raises(SandboxError, match="unpack: No module named 'gone'"):
        await launcher.run(Task("gone:unpack", dict, object, MOST_RIGHTS)({}))
    assert await run_code(launcher, "result = 1") == 1


async def test_a_missing_tree_is_reported_unless_it_is_optional(launcher: Launcher, tmp_path: Path) -> None:
    with pytest.raises(DriverError, match=f"{tmp_path}/gone: no such file or directory") as failure:
        await launcher.run(RUN_CODE({"code": "", "tree": Bind(f"{tmp_path}/gone")}))
    assert failure.value.errno == errno.ENOENT
    fields = {"code": "result = os.path.exists(tree)", "tree": Bind(f"{tmp_path}/gone", optional=True)}
    assert await launcher.run(RUN_CODE(fields)) is False


async def test_a_full_disk_is_told_apart_from_other_errors(launcher: Launcher) -> None:
    with open("/dev/full", "wb") as full, pytest.raises(DriverError, match="no space left on device") as failure:
        await run_code(launcher, "os.write(fd, b'x')", fd=OpenFile(full.fileno()))
    assert failure.value.kind is ErrorKind.DISK_FULL


async def test_a_bug_in_a_task_is_reported_with_its_exception(launcher: Launcher) -> None:
    with pytest.raises(SandboxError, match="ZeroDivisionError"):
        await run_code(launcher, "1 / 0")


async def test_a_report_of_the_wrong_type_fails_its_task(launcher: Launcher) -> None:
    async with launcher.start(RUN_CODE({"code": 'os.write(2, b\'{"progress": "x"}\\n\')'})) as worker:
        with pytest.raises(SandboxError, match="invalid report of a worker"):
            await worker.outcome(on_progress=print)


async def test_a_result_of_the_wrong_type_fails_its_task(launcher: Launcher) -> None:
    with pytest.raises(SandboxError, match="invalid report of a worker"):
        await launcher.run(replace(RUN_CODE, result=int)(code="result = 'x'"))


async def test_a_worker_that_fails_before_it_has_read_its_input_reports_why(launcher: Launcher) -> None:
    class Endless:
        def __aiter__(self) -> Endless:
            return self

        async def __anext__(self) -> bytes:
            return bytes(1 << 16)

    async with launcher.start(RUN_CODE({"code": "open('/gone')"}), stdin=PIPE) as worker:
        await worker.feed(Endless())
        with pytest.raises(DriverError, match="/gone: no such file"):
            await worker.outcome()


async def test_an_engine_without_free_descriptors_says_so_and_leaks_none(launcher: Launcher) -> None:
    await run_code(launcher, "")
    before = os.listdir("/proc/self/fd")
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    failures = []
    for limit in range(1, max(map(int, before)) + 16):
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limits[1]))
        try:
            await run_code(launcher, "")
            break
        except SandboxError as error:
            failures.append(error.message)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert set(failures) == {"run_code: cannot start a worker: too many open files"}
    assert set(os.listdir("/proc/self/fd")) <= set(before)


async def test_a_task_whose_descriptors_do_not_arrive_fails_alone(launcher: Launcher) -> None:
    with open("/dev/null") as file, pytest.raises(SandboxError):
        await run_code(launcher, "", files=[OpenFile(file.fileno()) for _ in range(DESCRIPTORS_MAX)])
    assert await run_code(launcher, "result = 1") == 1


@pytest.mark.parametrize("victim", ["server", "spare"])
async def test_no_task_notices_a_process_that_was_killed_while_it_was_idle(launcher: Launcher, victim: str) -> None:
    others = children()
    await run_code(launcher, "")
    (keeper,) = children() - others
    while len(idle := descendants(keeper)) != 2 or workers_below(keeper):
        await trio.sleep(0.01)
    await kill(idle[0] if victim == "server" else idle[1])
    assert await run_code(launcher, "result = 1") == 1


async def test_a_cgroup_that_cannot_be_created_fails_the_task_instead_of_lifting_its_limits(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(launcher_module, "cgroup_hierarchies", lambda: Hierarchies(1, str(tmp_path), ""))
    with pytest.raises(SandboxError, match=r"memory\.limit_in_bytes: no such file or directory"):
        await run_code(launcher, "")
    assert list(tmp_path.iterdir()) == []


async def test_without_cgroups_a_worker_still_has_the_limit_of_its_heap(
    launcher: Launcher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launcher_module, "cgroup_hierarchies", lambda: Hierarchies(2, "", ""))
    with pytest.raises(DriverError, match="exceeded its memory limit of 200 MiB"):
        await run_code(launcher, "bytes(300 << 20)", replace(MOST_RIGHTS, heap_bytes=200 << 20))


async def test_the_fork_server_is_not_retired_under_a_task(launcher: Launcher) -> None:
    async with launcher.start(RUN_CODE({"code": "os.read(0, 1); result = 1"}), stdin=PIPE) as worker:
        await launcher.retire(idle_s=0)
        await worker.stdin.aclose()
        assert await worker.outcome() == 1
