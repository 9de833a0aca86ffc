"""An exec enters a container in two steps, and only the second is visible in it."""

import contextlib
import os
import socket
from collections.abc import AsyncIterator

import pytest
import trio
from msgspec.structs import replace

from engine.drivers.interfaces.runtime import ExecLaunch, Launch
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S
from tests.support.containers import RuntimeFixture
from tests.support.parts.processes import sleeper, until

pytestmark = pytest.mark.root


@contextlib.asynccontextmanager
async def attached(port: RuntimeFixture, command: ExecLaunch) -> AsyncIterator[socket.socket]:
    """Attach a client to an exec."""
    local_end, remote_end = socket.socketpair()
    with local_end, remote_end:
        local_end.settimeout(DEADLINE_S)
        async with trio.open_nursery() as nursery:
            registered = trio.Event()
            nursery.start_soon(
                lambda: port.runtime.attach(
                    command.container_id,
                    remote_end.fileno(),
                    exec_id=command.exec_id,
                    stdin=False,
                    stdout=True,
                    stderr=True,
                    multiplexed=False,
                    registered=registered.set,
                )
            )
            await registered.wait()
            yield local_end
            nursery.cancel_scope.cancel()


async def inhabited(port: RuntimeFixture) -> tuple[Launch, int, str]:
    """Start a sleeping container. Return its pid, and its PID namespace."""
    launch, first = await sleeper(port)
    return launch, first, os.readlink(f"/proc/{first}/ns/pid")


def others_in(namespace: str, first: int) -> set[int]:
    """Return the other processes in a PID namespace."""
    pids = set()
    for entry in os.listdir("/proc"):
        if entry.isdecimal() and int(entry) != first:
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{entry}/ns/pid") == namespace:
                    pids.add(int(entry))
    return pids


def near(namespace: str) -> set[int]:
    """Return processes outside a PID namespace whose children are created in it."""
    pids = set()
    for entry in filter(str.isdecimal, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            names = [os.readlink(f"/proc/{entry}/ns/{name}") for name in ("pid", "pid_for_children")]
            if names[0] != namespace == names[1]:
                pids.add(int(entry))
    return pids


async def test_only_the_execs_program_remains_after_its_start(port: RuntimeFixture) -> None:
    launch, first, namespace = await inhabited(port)
    command = port.exec_of(launch, "sh", "-c", "echo here; exec sleep 50")
    async with attached(port, command) as client:
        pid = await port.runtime.execute(command)
        assert await trio.to_thread.run_sync(client.recv, 100) == b"here\n"
        await until(lambda: not near(namespace))
        assert others_in(namespace, first) == {pid}


@pytest.mark.parametrize("uid", [0, 1000])
@pytest.mark.parametrize("no_new_privileges", [False, True])
async def test_an_exec_has_the_containers_seccomp_filter(
    port: RuntimeFixture, uid: int, no_new_privileges: bool
) -> None:
    """Although the filter is loaded before the fork into the container."""
    launch, _ = await sleeper(port)
    command = port.exec_of(launch, "sh", "-c", "cat /proc/self/status; echo over")
    user = {"uid": uid, "gid": uid, "additionalGids": [uid]}
    command = replace(command, process={**command.process, "noNewPrivileges": no_new_privileges, "user": user})
    async with attached(port, command) as client:
        await port.runtime.execute(command)
        text = b""
        while b"over" not in text:
            text += await trio.to_thread.run_sync(client.recv, 65536)
    assert b"Seccomp:\t2" in text.splitlines()
    assert b"NoNewPrivs:\t%d" % no_new_privileges in text.splitlines()


async def test_an_exec_enters_its_working_directory(port: RuntimeFixture) -> None:
    launch, _ = await sleeper(port)
    command = port.exec_of(launch, "sh", "-c", "pwd; exec sleep 50")
    command = replace(command, process={**command.process, "cwd": "/etc"})
    async with attached(port, command) as client:
        await port.runtime.execute(command)
        assert await trio.to_thread.run_sync(client.recv, 100) == b"/etc\n"


async def test_a_failed_exec_leaves_no_process(port: RuntimeFixture) -> None:
    launch, first, namespace = await inhabited(port)
    command = port.exec_of(launch, "nosuchcmd")
    async with attached(port, command):
        with pytest.raises(DriverError) as failed:
            await port.runtime.execute(command)
        assert failed.value.exit_code == 127
        await until(lambda: not near(namespace) and not others_in(namespace, first))
