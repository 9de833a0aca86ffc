"""A container's first process while it waits at its gate. The contract is in contracts/test_runtime_both.py."""

import os
import signal

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.values.container.config import HostConfig
from engine.drivers.interfaces.runtime import Launch
from engine.drivers.linux.supervisor.protocol.messages import HELLO
from engine.formats.oci.spec import Shared
from engine.lib.errors import DriverError
from tests.support.containers import RuntimeFixture, cgroups_of, logged
from tests.support.parts.processes import sleeper, until, waiting

pytestmark = pytest.mark.root


async def test_a_process_at_the_gate_has_mounted_nothing_and_later_becomes_the_container(port: RuntimeFixture) -> None:
    launch, seen = port.launch("ls", "/proc/self/fd"), []

    async def look() -> None:
        seen.append(await waiting(launch))
        assert os.listdir(launch.rootfs.work) == os.listdir(launch.rootfs.upper) == []

    assert [await port.runtime.start(launch, look)] == seen
    await port.runtime.drained(launch.container_id, launch.run)
    assert logged(launch).split() == ["0", "1", "2", "3"], "its streams, and the directory"


async def test_an_error_after_the_gate_is_reported(port: RuntimeFixture) -> None:
    with pytest.raises(DriverError, match="executable file not found"):
        await port.runtime.start(port.launch("nosuchcmd"), trio.lowlevel.checkpoint)


async def test_the_driver_does_not_remember_the_cgroup_of_a_failed_start(port: RuntimeFixture) -> None:
    launch = port.launch("nosuchcmd")
    path = launch.spec["linux"]["cgroupsPath"] = f"/docker/other-{launch.container_id}"
    with pytest.raises(DriverError, match="executable file not found"):
        await port.runtime.start(launch, trio.lowlevel.checkpoint)
    assert port.runtime.cgroup_of(launch.container_id) != path


async def test_a_process_killed_at_the_gate_records_no_exit(port: RuntimeFixture) -> None:
    launch = port.launch("true")

    async def kill() -> None:
        os.kill(await waiting(launch), signal.SIGKILL)

    with pytest.raises(DriverError, match="killed before its program began"):
        await port.runtime.start(launch, kill)
    assert (await port.runtime.list()).exits == ()
    await until(lambda: not cgroups_of(launch.container_id))


async def test_a_process_at_the_gate_dies_with_the_supervisor(port: RuntimeFixture) -> None:
    launch = port.launch("true")

    async def kill() -> None:
        await waiting(launch)
        os.kill((await port.runtime._connection.request(HELLO, {}))["pid"], signal.SIGKILL)
        await until(lambda: not cgroups_of(launch.container_id))

    with pytest.raises(DriverError, match="not reachable"):
        await port.runtime.start(launch, kill)
    assert (await port.runtime.list()).exits == ()
    assert os.listdir(launch.rootfs.work) == []


async def test_no_process_is_started_early_in_a_shared_pid_namespace(port: RuntimeFixture) -> None:
    owner, pid = await sleeper(port)
    shared_pid = HostConfig(pid_mode=f"container:{owner.container_id}")
    for host, shared in (
        (shared_pid, Shared(pid=f"/proc/{pid}/ns/pid")),
        (replace(shared_pid, pid_mode="host"), Shared()),
    ):
        launch = port.launch("true", host=host, shared=shared)

        async def look(launch: Launch = launch) -> None:
            await port.runtime._connection.request(HELLO, {})  # requests are handled in order
            assert not cgroups_of(launch.container_id)

        await port.runtime.start(launch, look)


async def test_a_start_is_not_affected_by_the_exit_of_a_cancelled_start(port: RuntimeFixture) -> None:
    launch = port.launch("echo", "ahoy")

    async def cancel() -> None:
        os.kill(await waiting(launch), signal.SIGSTOP)  # the supervisor continues it after half a second
        scope.cancel()
        await trio.sleep_forever()

    with trio.CancelScope() as scope:
        await port.runtime.start(launch, cancel)
    await port.runtime.start(launch, trio.lowlevel.checkpoint)
    await port.runtime.drained(launch.container_id, launch.run)
    assert logged(launch) == "ahoy\n"
