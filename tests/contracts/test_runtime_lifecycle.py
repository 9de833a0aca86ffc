"""The Runtime port with real containers: output, limits, confinement, and restarts of the engine.

test_runtime_both.py has the contract that the simulated driver fulfils as well.
"""

import os
import signal
from functools import partial
from pathlib import Path

import pytest
import trio

from engine.aggregates.values.container.config import HostConfig
from engine.drivers.interfaces.runtime import Stdio
from engine.drivers.linux.runtime.meter import LinuxMeter
from engine.drivers.linux.supervisor.protocol.messages import HELLO
from engine.lib.errors import DriverError, ErrorKind
from tests.deadlines import DEADLINE_S
from tests.support.containers import Client, RuntimeFixture, cgroups_of, entries, logged, runtime_fixture

pytestmark = pytest.mark.root


async def test_output_is_in_the_log_by_stream_with_dockers_fields(port: RuntimeFixture) -> None:
    launch = port.launch("sh", "-c", "echo ahoy; echo whale >&2")
    assert await port.run(launch) in ((0, "ahoy\nwhale\n"), (0, "whale\nahoy\n"))
    assert [list(entry) for entry in entries(launch)] == [["log", "stream", "time"]] * 2
    assert logged(launch, "stderr") == "whale\n"


@pytest.mark.parametrize(
    ("program", "code", "message"),
    [
        ("nosuchcmd", 127, 'exec: "nosuchcmd": executable file not found in $PATH'),
        ("/nosuchcmd", 127, 'exec: "/nosuchcmd": stat /nosuchcmd: no such file or directory'),
        pytest.param(
            "/etc", 126, 'exec: "/etc": is a directory: permission denied', marks=pytest.mark.runc_since("1.2")
        ),
        ("/etc/notes", 126, 'exec: "/etc/notes": permission denied'),
    ],
)
async def test_a_program_that_can_not_run_fails_the_start_and_leaves_nothing(
    port: RuntimeFixture, program: str, code: int, message: str
) -> None:
    launch = port.launch(program)
    with pytest.raises(DriverError) as caught:
        await port.runtime.start(launch)
    assert caught.value.exit_code == code
    assert caught.value.kind is ErrorKind.INVALID
    assert message in caught.value.message
    inventory = await port.runtime.list()
    assert inventory.running == inventory.exits == ()
    await gone(launch.container_id)


async def gone(container_id: str) -> None:
    with trio.fail_after(DEADLINE_S):
        while cgroups_of(container_id):
            await trio.sleep(0.05)


async def test_a_missing_bind_source_exits_with_127_and_a_message(port: RuntimeFixture) -> None:
    launch = port.launch("true")
    bind = {"destination": "/x", "type": "bind", "source": "/nonexistent-source", "options": ["rbind"]}
    launch.spec["mounts"].append(bind)
    with pytest.raises(DriverError, match="no such file or directory") as caught:
        await port.runtime.start(launch)
    assert caught.value.exit_code == 127


async def test_a_second_run_starts_right_after_the_first_is_forgotten(port: RuntimeFixture) -> None:
    from msgspec.structs import replace

    launch = port.launch("sh", "-c", "echo again")
    await port.run(launch)
    assert (await port.run(replace(launch, run=2)))[1] == "again\nagain\n"


async def test_signals_reach_the_first_process(port: RuntimeFixture) -> None:
    launch = port.launch("sh", "-c", "trap 'echo caught; exit 7' TERM; echo ready; while :; do sleep 0.1; done")
    client = Client()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(attach_output, port, launch.container_id, client)
        await port.runtime.start(launch)
        await client.read_until(b"ready")
        await port.runtime.signal(launch.container_id, signal.SIGTERM)
    assert (await port.exit_of(launch)).exit_code == 7
    await port.runtime.signal(launch.container_id, signal.SIGTERM)  # no process any more: not an error


async def attach_output(port: RuntimeFixture, container_id: str, client: Client) -> None:
    fd = client.hand_over()
    try:
        await port.runtime.attach(container_id, fd, stdin=False, stdout=True, stderr=True, multiplexed=False)
    finally:
        os.close(fd)


async def test_exec_runs_inside_and_reports_its_own_exit(port: RuntimeFixture) -> None:
    launch = port.launch("sleep", "60")
    await port.runtime.start(launch)
    command = port.exec_of(launch, "sh", "-c", "echo from inside > /tmp/note; hostname > /tmp/name; exit 5")
    await port.runtime.execute(command)
    assert (await port.exit_of(launch, command.exec_id)).exit_code == 5
    upper = Path(launch.rootfs.upper)
    assert (upper / "tmp/note").read_text() == "from inside\n"
    assert (upper / "tmp/name").read_text() == launch.container_id[:12] + "\n"
    await port.runtime.forget(launch.container_id, launch.run, exec_id=command.exec_id)
    assert [r.exec_id for r in (await port.runtime.list()).running] == [""]


async def test_killing_an_exec_does_not_kill_its_container(port: RuntimeFixture) -> None:
    launch = port.launch("sleep", "60")
    await port.runtime.start(launch)
    command = port.exec_of(launch, "sleep", "60")
    pid = await port.runtime.execute(command)
    for _ in range(2):
        await port.runtime.kill_exec(launch.container_id, command.exec_id, pid)
    assert (await port.exit_of(launch, command.exec_id)).exit_code == 137
    assert [process.exec_id for process in (await port.runtime.list()).running] == [""]


async def test_exec_is_confined_like_its_container(port: RuntimeFixture) -> None:
    launch = port.launch("sleep", "60")
    await port.runtime.start(launch)
    fields = "grep -E '^(Cap(Eff|Bnd)|Seccomp):' /proc/self/status > /tmp/status; cat /proc/self/cgroup > /tmp/groups"
    command = port.exec_of(launch, "sh", "-c", fields)
    await port.runtime.execute(command)
    await port.exit_of(launch, command.exec_id)
    upper = Path(launch.rootfs.upper)
    status = dict(line.split(":\t") for line in (upper / "tmp/status").read_text().splitlines())
    assert status == {"CapEff": "00000000a80425fb", "CapBnd": "00000000a80425fb", "Seccomp": "2"}
    assert all(line.endswith(":/") for line in (upper / "tmp/groups").read_text().splitlines())


@pytest.mark.parametrize(("program", "code"), [("nosuchcmd", 127), ("/etc/notes", 126)])
async def test_an_exec_that_cannot_start_reports_an_error_and_the_container_keeps_running(
    port: RuntimeFixture, program: str, code: int
) -> None:
    launch = port.launch("sleep", "60")
    await port.runtime.start(launch)
    with pytest.raises(DriverError) as caught:
        await port.runtime.execute(port.exec_of(launch, program))
    assert caught.value.exit_code == code
    assert caught.value.message.startswith("OCI runtime exec failed: exec failed: ")
    assert len((await port.runtime.list()).running) == 1


async def test_a_frozen_container_does_nothing_until_thawed(port: RuntimeFixture) -> None:
    launch = port.launch("sleep", "60")
    pid = await port.runtime.start(launch)
    await port.runtime.freeze(launch.container_id)
    assert [r.paused for r in (await port.runtime.list()).running] == [True]
    os.kill(pid, signal.SIGKILL)
    await port.runtime.thaw(launch.container_id)
    assert (await port.exit_of(launch)).exit_code == 137


async def test_an_oom_kill_is_seen(port: RuntimeFixture) -> None:
    host = HostConfig(memory=16 << 20, memory_swap=16 << 20, cgroupns_mode="private", ipc_mode="private")
    launch = port.launch("sh", "-c", "exec tail /dev/zero", host=host)
    await port.runtime.start(launch)
    exit_ = await port.exit_of(launch)
    assert exit_.oom_killed
    assert exit_.exit_code == 137


async def test_the_smallest_memory_limit_is_enough_to_start(port: RuntimeFixture) -> None:
    host = HostConfig(memory=6 << 20, memory_swap=6 << 20, cgroupns_mode="private", ipc_mode="private")
    assert await port.run(port.launch("echo", "small", host=host)) == (0, "small\n")


async def test_limits_are_on_the_cgroup_and_change_live(port: RuntimeFixture) -> None:
    host = HostConfig(memory=64 << 20, pids_limit=50, cpu_shares=512, nano_cpus=500_000_000, cgroupns_mode="private")
    launch = port.launch("sleep", "60", host=host)
    await port.runtime.start(launch)
    meter = LinuxMeter(port.runtime, trio.CapacityLimiter(1))
    sample = (await meter.samples({launch.container_id: 0, "0" * 64: 0}))[launch.container_id]
    assert (sample.memory_limit, sample.pids_limit, sample.pids_current) == (64 << 20, 50, 1)
    assert (await meter.samples({"0" * 64: 0})) == {}
    assert sample.cpu_total_ns > 0
    assert await meter.processes(launch.container_id) == ((await port.runtime.list()).running[0].pid,)
    await port.runtime.update(launch.container_id, {"memory": {"limit": 128 << 20}, "pids": {"limit": 20}})
    sample = (await meter.samples({launch.container_id: 0}))[launch.container_id]
    assert (sample.memory_limit, sample.pids_limit) == (128 << 20, 20)


async def test_without_an_engine_clients_stay_attached_and_exits_are_journalled(tmp_path: Path, layer: Path) -> None:
    client = Client()
    async with runtime_fixture(tmp_path, layer, engine_dies=True) as port:
        launch = port.launch("sh", "-c", "read line; echo said $line; exit 3", stdio=Stdio(open_stdin=True))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(converse, port, launch.container_id, client)
            await port.runtime.start(launch)
            await client.stream.send_all(b"yes")
            port.runtime.leave_clients_attached()
            nursery.cancel_scope.cancel()
    await client.stream.send_all(b" sir\n")
    assert await client.read_all() == b"said yes sir\n"
    journal = tmp_path / "data/supervisor/exits" / f"{launch.container_id}.1"
    with trio.fail_after(DEADLINE_S):
        while not journal.exists():
            await trio.sleep(0.02)
    assert journal.read_text().startswith("3 0 ")
    async with runtime_fixture(tmp_path, layer) as port:
        assert (await port.exit_of(launch)).exit_code == 3
        assert logged(launch) == "said yes sir\n"


async def test_a_client_does_not_wait_for_an_exec_that_a_dead_engine_has_not_started(
    tmp_path: Path, layer: Path
) -> None:
    client = Client()
    async with runtime_fixture(tmp_path, layer, engine_dies=True) as port:
        launch = port.launch("sleep", "60")
        await port.runtime.start(launch)
        fd, registered = client.hand_over(), trio.Event()
        streams = {"stdin": False, "stdout": True, "stderr": True, "multiplexed": False}
        attach = partial(port.runtime.attach, exec_id="e" * 64, registered=registered.set, **streams)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(attach, launch.container_id, fd)
            await registered.wait()
            port.runtime.leave_clients_attached()
            nursery.cancel_scope.cancel()
        os.close(fd)
    with trio.fail_after(DEADLINE_S):
        assert await client.read_all() == b""
    async with runtime_fixture(tmp_path, layer) as port:
        await port.runtime.signal(launch.container_id, signal.SIGKILL)
        await port.exit_of(launch)


async def converse(port: RuntimeFixture, container_id: str, client: Client) -> None:
    fd = client.hand_over()
    try:
        await port.runtime.attach(container_id, fd, stdin=True, stdout=True, stderr=True, multiplexed=False)
    finally:
        os.close(fd)


async def test_a_supervisor_killed_hard_is_replaced_and_its_containers_are_reported_lost(port: RuntimeFixture) -> None:
    launch = port.launch("sleep", "60")
    pid = await port.runtime.start(launch)
    supervisor = (await port.runtime._connection.request(HELLO, {}))["pid"]
    os.kill(supervisor, signal.SIGKILL)
    assert (await port.exit_of(launch)).exit_code == 255
    inventory = await port.runtime.list()
    assert inventory.running == ()
    assert launch.container_id in inventory.orphans
    await port.runtime.forget(launch.container_id, launch.run)
    with trio.fail_after(DEADLINE_S):
        while os.path.exists(f"/proc/{pid}"):
            await trio.sleep(0.02)
    await gone(launch.container_id)
