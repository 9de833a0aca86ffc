"""Starts processes without an engine, and waits for them."""

from collections.abc import Callable
from pathlib import Path

import trio

from engine.aggregates.values.container.config import HostConfig
from engine.drivers.interfaces.runtime import Launch
from tests.deadlines import PATIENCE
from tests.support.containers import RuntimeFixture, cgroups_of


def members(launch: Launch) -> set[int]:
    groups = cgroups_of(launch.container_id)
    return {int(pid) for group in groups for pid in Path(group, "cgroup.procs").read_text().split()}


async def waiting(launch: Launch) -> int:
    """Return the pid of the process when it sleeps in a call whose third argument is 1: the read of one byte."""
    await until(lambda: members(launch))
    (pid,) = members(launch)
    await until(lambda: Path(f"/proc/{pid}/syscall").read_text().split()[3:4] == ["0x1"])
    return pid


PRIVATE = HostConfig(cgroupns_mode="private", ipc_mode="private", shm_size=64 << 20)


async def sleeper(port: RuntimeFixture, host: HostConfig = PRIVATE) -> tuple[Launch, int]:
    launch = port.launch("sleep", "60", host=host)
    return launch, await port.runtime.start(launch)


async def until(fact: Callable[[], object]) -> None:
    with trio.fail_after(10 * PATIENCE):
        while not fact():
            await trio.sleep(0.01)
