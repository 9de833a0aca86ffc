"""Containers with runc or crun: from the host, from .tools, or those in ISHMAEL_TEST_RUNTIMES."""

import os
import signal
import subprocess
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.values.container.config import HostConfig, Ulimit
from engine.drivers.interfaces.runtime import Stdio
from engine.drivers.linux.host import apparmor
from engine.drivers.linux.supervisor.protocol.messages import HELLO
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S
from tests.support.containers import RuntimeFixture, logged
from tests.support.servers.registry import find_tool

pytestmark = pytest.mark.root


def runtimes() -> list[str]:
    named = [path for path in os.environ.get("ISHMAEL_TEST_RUNTIMES", "").split(":") if path]
    paths = (find_tool(name) for name in ("runc", "crun"))
    return named or [path for path in paths if path and runs(path)]


def runs(path: str) -> bool:
    """Whether it can run: a program in .tools may lack a library that its package would have installed."""
    return subprocess.run([path, "--version"], capture_output=True, check=False).returncode == 0


@pytest.fixture(params=runtimes() or [pytest.param("", marks=pytest.mark.skip(reason="no runc or crun here"))])
async def binary(request: pytest.FixtureRequest) -> str:
    return str(request.param)


async def test_output_and_exit_code(port: RuntimeFixture, binary: str) -> None:
    launch = port.launch("sh", "-c", "echo ahoy; hostname; exit 6", runtime=binary)
    assert await port.run(launch) == (6, f"ahoy\n{launch.container_id[:12]}\n")
    assert launch.container_id not in Path("/proc/self/mountinfo").read_text()


async def test_the_runtime_gets_create_and_then_start(port: RuntimeFixture, binary: str, tmp_path: Path) -> None:
    """NVIDIA's wrapper adds the GPU only for `create`."""
    wrapper = tmp_path / "wrapper"
    wrapper.write_text(f'#!/bin/sh\nprintf "%s\\n" "$@" >> {tmp_path}/arguments\nexec {binary} "$@"\n')
    wrapper.chmod(0o755)
    assert await port.run(port.launch("echo", "ahoy", runtime=str(wrapper))) == (0, "ahoy\n")
    arguments = (tmp_path / "arguments").read_text().splitlines()
    assert [word for word in arguments if word in ("create", "start", "run")] == ["create", "start"]


async def test_a_privileged_container_can_have_an_unlimited_ulimit(port: RuntimeFixture, binary: str) -> None:
    """It gets only the capabilities that the engine has."""
    host = HostConfig(privileged=True, shm_size=1 << 20, ulimits=(Ulimit(name="core", soft=-1, hard=-1),))
    assert await port.run(port.launch("sh", "-c", "ulimit -c", host=host, runtime=binary)) == (0, "unlimited\n")


async def test_a_missing_program_is_127(port: RuntimeFixture, binary: str) -> None:
    launch = port.launch("nosuchcmd", runtime=binary)
    with pytest.raises(DriverError, match=r"executable file .*not found in") as caught:
        await port.runtime.start(launch)
    assert caught.value.exit_code == 127


async def test_a_mount_that_only_the_native_runtime_can_make_is_refused(port: RuntimeFixture, binary: str) -> None:
    """The whole volume must not be mounted instead."""
    launch = port.launch("true", runtime=binary)
    mount = {"destination": "/m", "type": "bind", "source": "/", "options": ["rbind"], "subpath": "etc"}
    launch = replace(launch, spec={**launch.spec, "mounts": [*launch.spec["mounts"], mount]})
    with pytest.raises(DriverError, match=r"a subpath or of an image .* is not implemented"):
        await port.runtime.start(launch)


async def test_exec_and_signals_work_and_bundles_are_deleted(port: RuntimeFixture, binary: str) -> None:
    launch = port.launch("sleep", "60", runtime=binary)
    await port.runtime.start(launch)
    command = port.exec_of(launch, "sh", "-c", "echo inside > /tmp/note; exit 4")
    await port.runtime.execute(command)
    assert (await port.exit_of(launch, command.exec_id)).exit_code == 4
    assert (Path(launch.rootfs.upper) / "tmp/note").read_text() == "inside\n"
    await port.runtime.signal(launch.container_id, 9)
    assert (await port.exit_of(launch)).exit_code == 137
    with trio.fail_after(DEADLINE_S):
        while list((port.directory / "exec/bundles").iterdir()):
            await trio.sleep(0.02)


async def test_the_error_of_an_exec_does_not_repeat_itself(port: RuntimeFixture, binary: str) -> None:
    launch = port.launch("sleep", "60", runtime=binary)
    await port.runtime.start(launch)
    with pytest.raises(DriverError, match=r"^OCI runtime exec failed: .*not found") as caught:
        await port.runtime.execute(port.exec_of(launch, "nosuchcmd"))
    assert caught.value.message.count("unable to start") <= 1


async def test_a_container_can_have_a_terminal(port: RuntimeFixture, binary: str) -> None:
    launch = port.launch("sh", "-c", "tty", stdio=Stdio(tty=True), runtime=binary)
    await port.run(launch)
    assert logged(launch) == "/dev/pts/0\r\n"


async def test_a_user_namespace_is_refused(port: RuntimeFixture, binary: str) -> None:
    """Refused before anything is changed, not ignored."""
    launch = port.launch("true", runtime=binary)
    launch.spec["linux"]["namespaces"].append({"type": "user"})
    with pytest.raises(DriverError, match=r"a user namespace with the runtime .* is not implemented"):
        await port.runtime.start(launch)


async def test_shared_propagation_is_refused(port: RuntimeFixture, binary: str) -> None:
    """The container's mounts would not reach the host."""
    launch = port.launch("true", runtime=binary)
    launch.spec["linux"]["rootfsPropagation"] = "shared"
    with pytest.raises(DriverError, match=r"a bind with shared propagation .* is not implemented"):
        await port.runtime.start(launch)


async def test_an_apparmor_profile_is_passed_to_the_runtime(port: RuntimeFixture, binary: str) -> None:
    """Through the specification; without AppArmor the runtime itself refuses it."""
    if apparmor.parser_of():
        pytest.skip("this host has AppArmor: tests/e2e/security/test_security_options.py")
    launch = port.launch("true", runtime=binary)
    launch.spec["process"]["apparmorProfile"] = "docker-default"
    with pytest.raises(DriverError, match=r"(?i)apparmor"):
        await port.runtime.start(launch)


async def test_a_restart_waits_until_the_last_run_is_deleted(port: RuntimeFixture, binary: str, tmp_path: Path) -> None:
    slow = tmp_path / "slow-runtime"
    slow.write_text(f'#!/bin/sh\ncase "$*" in *" delete "*) sleep 0.3 ;; esac\nexec {binary} "$@"\n')
    slow.chmod(0o755)
    launch = port.launch("echo", "ahoy", runtime=str(slow))
    await port.run(launch)
    assert await port.run(replace(launch, run=2)) == (0, "ahoy\nahoy\n")


async def test_a_container_starts_again_after_its_supervisor_was_killed(port: RuntimeFixture, binary: str) -> None:
    """The runtime still has the state of the lost run, and refuses a second container with its id."""
    launch = port.launch("sleep", "60", runtime=binary)
    await port.runtime.start(launch)
    os.kill((await port.runtime._connection.request(HELLO, {}))["pid"], signal.SIGKILL)
    assert (await port.exit_of(launch)).lost
    await port.runtime.forget(launch.container_id, launch.run)
    pid = await port.runtime.start(replace(launch, run=2))
    assert launch.container_id in Path(f"/proc/{pid}/cgroup").read_text()


async def test_the_environment_of_an_exec_does_not_stay_on_disk(port: RuntimeFixture, binary: str) -> None:
    launch = port.launch("sleep", "60", runtime=binary)
    await port.runtime.start(launch)
    await port.runtime.execute(command := port.exec_of(launch, "true"))
    await port.exit_of(launch, command.exec_id)
    await port.runtime.list()
    assert list(port.directory.glob(f"exec/bundles/*/{command.exec_id}*")) == []


async def test_a_runtime_that_writes_no_pid_fails_the_start(port: RuntimeFixture) -> None:
    with pytest.raises(DriverError, match="gave no reason"):
        await port.runtime.start(port.launch("true", runtime="/bin/true"))
