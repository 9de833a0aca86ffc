"""The end of the supervisor in `ishmaeld teardown`, whose engine runs a little longer."""

import os
import select
import signal
from pathlib import Path

import pytest
import trio
import trio.testing

from engine.drivers.linux.runtime.driver import LinuxRuntime
from engine.drivers.linux.supervisor import kernel
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S
from tests.support.processes import content, everybody

pytestmark = pytest.mark.root


async def test_no_supervisor_follows_a_shutdown(tmp_path: Path) -> None:
    runtime = LinuxRuntime(str(tmp_path / "exec"), str(tmp_path / "data"))
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        await runtime.shutdown()
        for _ in range(2):  # The first may still use the old connection.
            with trio.fail_after(DEADLINE_S), pytest.raises(DriverError, match="supervisor"):
                await runtime.confirm("none", 1)
        nursery.cancel_scope.cancel()


async def test_a_shutdown_is_answered_although_the_supervisor_leaves_a_request_unread(tmp_path: Path) -> None:
    """The kernel then reports a reset to the engine, before the replies that are still in its socket."""

    async def ask_too_late() -> None:
        with pytest.raises(DriverError, match="supervisor"):
            await runtime.confirm("none", 1)

    runtime = LinuxRuntime(str(tmp_path / "exec"), str(tmp_path / "data"))
    async with trio.open_nursery() as nursery:
        await nursery.start(runtime.run)
        started = (pid for pid, title in everybody("cmdline") if f"{tmp_path}/exec\0".encode() in title)
        (pid,) = (pid for pid in started if content(pid, "comm") == b"supervisor\n")
        with open(kernel.pidfd_open(pid)) as process:
            os.kill(pid, signal.SIGSTOP)
            async with trio.open_nursery() as requests:
                for request in (runtime.shutdown, *[ask_too_late] * 100):
                    requests.start_soon(request)
                    await trio.testing.wait_all_tasks_blocked()
                os.kill(pid, signal.SIGCONT)
                assert select.select([process], [], [], DEADLINE_S)[0]  # The engine reads nothing until it has ended.
        nursery.cancel_scope.cancel()
