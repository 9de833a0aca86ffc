"""A process of a container reads /proc while other processes enter the container. It must see nothing of the host,
whatever its privileges."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import tests.support.watcher
from tests.deadlines import PATIENCE
from tests.sampling import sample_size
from tests.support.clients.in_container import HOST_PROGRAMS
from tests.support.engine import Engine, running_engine
from tests.support.processes import everybody
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, pytest.mark.native_runtime("a start that other processes cannot watch")]
TIMES = sample_size(40, short=12)
"""The number of processes that enter while one watches; `make trial NAME=races PART=execs` uses thousands."""
WATCHERS = {
    "tracer": ("--cap-add", "SYS_PTRACE"),
    "user without capabilities": ("--user", "1000", "--cap-drop", "ALL"),
}


@contextlib.contextmanager
def watched(engine: Engine, *arguments: str, searched: str = "") -> Iterator[tuple[str, list[str]]]:
    """Run a container with a watching process during the block, and afterwards return its output."""
    script = Path(tests.support.watcher.__file__)
    mark = engine.root / "only-on-the-host"
    mark.touch()
    lines: list[str] = []
    mounts = (*HOST_PROGRAMS, "-v", f"{script}:/watcher.py:ro")
    command = ("/usr/bin/python3", "/watcher.py", str(mark), "7200", searched[::-1])
    container = engine.out("run", "-d", *arguments, *mounts, "busybox", *command)
    try:
        engine.wait_for(lambda: "watching" in engine.out("logs", container))
        yield container, lines
        # The watcher exits when it sees the file, which may kill the exec before it has ended.
        engine.touch_to_exit(container, "/stop")
        engine.cli("wait", container)
        lines += engine.out("logs", container).splitlines()
    finally:
        engine.cli("rm", "-f", container)


def visit_as_neighbour(engine: Engine, container: str) -> None:
    """Start a container that shares the pids of another, and an exec in it."""
    host = {"PidMode": f"container:{container}", "NetworkMode": "none"}
    neighbour = engine.post("/containers/create", {"Image": "busybox", "Cmd": ["sleep", "999"], "HostConfig": host})
    engine.post(f"/containers/{neighbour['Id']}/start")
    engine.post(f"/exec/{engine.create_exec(neighbour['Id'], 'true')}/start", {"Detach": True})
    assert engine.request("DELETE", f"/containers/{neighbour['Id']}?force=1")[0] == 204


@pytest.mark.parametrize("arguments", WATCHERS.values(), ids=WATCHERS)
def test_an_exec_shows_nothing_of_the_host(engine: Engine, arguments: tuple[str, ...]) -> None:
    with watched(engine, *arguments) as (container, lines):
        for number in range(TIMES):
            exec_ = engine.create_exec(container, "true", AttachStdout=True, Tty=number % 4 == 0)
            assert engine.request("POST", f"/exec/{exec_}/start", {"Detach": number % 2 == 0})[0] == 200
    assert [line for line in lines if line.startswith("found")] == []
    assert int(lines[-1].removeprefix("looked at ")) > 0


@pytest.mark.parametrize("arguments", WATCHERS.values(), ids=WATCHERS)
def test_a_start_in_a_shared_pid_namespace_exposes_nothing_of_the_host(
    engine: Engine, arguments: tuple[str, ...]
) -> None:
    """An exec in the other container does not reveal anything either."""
    with watched(engine, *arguments) as (container, lines):
        for _ in range(TIMES // 4):
            visit_as_neighbour(engine, container)
    assert [line for line in lines if line.startswith("found")] == []
    assert int(lines[-1].removeprefix("looked at ")) > 0


@pytest.mark.parametrize("runtime", ["native", "runc"])
def test_no_process_that_enters_a_container_exposes_anything_of_the_host(runtime: str) -> None:
    """All kinds of execs, health probes, copies and containers with shared pids, alternately. With runc the process
    belongs to runc: it joins its cgroup shortly after its start, and has the path of the state folder in its
    environment."""
    times = TIMES if runtime == "native" else max(TIMES // 10, 10)
    probe = ("--health-cmd", "echo >> /probes", "--health-interval", "50ms")
    flags = () if runtime == "native" else ("--add-runtime", f"other={tool('runc')}")
    with running_engine(*flags) as engine:
        chosen = () if runtime == "native" else ("--runtime", "other")
        with watched(engine, "--cap-add", "SYS_PTRACE", *probe, *chosen) as (container, lines):
            for number in range(times):
                exec_ = engine.create_exec(container, "true", AttachStdout=number % 3 == 0, Tty=number % 5 == 0)
                assert engine.request("POST", f"/exec/{exec_}/start", {"Detach": number % 3 != 0})[0] == 200
                if number % 20 == 0:
                    assert engine.request("GET", f"/containers/{container}/archive?path=/etc")[0] == 200
                    assert engine.request("GET", f"/containers/{container}/top")[0] == 200
                    visit_as_neighbour(engine, container)
            probes = engine.out("exec", container, "sh", "-c", "cat /probes | wc -l")
        print(f"{times} execs, {probes} probes, {times // 20} starts, {times // 20} copies; the watcher {lines[-1]}")
        findings = [line for line in lines if line.startswith("found")]
        allowed = ("found cgroup", "found environ") if runtime == "runc" else ()
        assert [line for line in findings if not line.startswith(allowed)] == []


def test_an_exec_has_no_memory_of_the_supervisor(engine: Engine) -> None:
    """A tracer stops each exec before it runs its program, and searches its memory for a variable of the engine's
    environment."""
    with watched(engine, "--cap-add", "SYS_PTRACE", searched="PYTEST_CURRENT_TEST") as (container, lines):
        for _ in range(TIMES):
            exec_ = engine.create_exec(container, "true", AttachStdout=True)
            assert engine.request("POST", f"/exec/{exec_}/start", {})[0] == 200
    assert [line for line in lines if line.startswith("found")] == []


def test_execs_that_get_sigstop_while_starting_do_not_hang(engine: Engine) -> None:
    """A process of the container sends SIGSTOP to every process that it sees. Execs start or fail, and `rm -f` removes
    all."""
    script = """if True:
        import os, signal
        while True:
            for pid in set(filter(str.isdecimal, os.listdir("/proc"))) - {"1", str(os.getpid())}:
                try: os.kill(int(pid), signal.SIGSTOP)
                except OSError: pass
    """
    container = engine.out("run", "-d", *HOST_PROGRAMS, "busybox", "/usr/bin/python3", "-c", script)
    started_at = time.monotonic()
    for _ in range(4):
        exec_ = engine.create_exec(container, "sleep", "1234")
        status, answer = engine.request("POST", f"/exec/{exec_}/start", {"Detach": True})
        assert status == 200 or b"the process was killed before" in answer
    assert time.monotonic() - started_at < 40 * PATIENCE
    engine.cli("rm", "-f", container)
    assert not [argv for _, argv in everybody("cmdline") if b"sleep\0001234" in argv]


def test_a_tracer_that_takes_the_socket_of_an_exec_can_send_nothing(engine: Engine, tmp_path: Path) -> None:
    """It once gave itself out as the exec, and sent a socket whose close blocked the supervisor. A lease on the exec's
    program keeps the exec on its way."""
    script = """if True:
        import ctypes, fcntl, os, shutil, signal, time
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
        program = os.open(shutil.copy("/bin/busybox", "/held/true"), os.O_RDONLY)
        fcntl.fcntl(program, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        print("waiting", flush=True)
        signal.sigwait([signal.SIGIO])
        for number in set(map(int, os.listdir("/proc/2/fd"))) - {0, 1, 2}:
            taken = ctypes.CDLL(None).syscall(438, os.pidfd_open(2), number, 0)
            try: os.write(taken, b"born 0 0 ")
            except OSError as error: print(type(error).__name__)
            os.close(taken)
        print(open("/proc/2/maps").read().count("memfd"), flush=True)
        os.close(program)
        time.sleep(999)
    """
    options = ("--cap-add", "SYS_PTRACE", "--security-opt", "apparmor=unconfined", "-v", f"{tmp_path}:/held")
    container = engine.out("run", "-d", *options, *HOST_PROGRAMS, "busybox", "/usr/bin/python3", "-c", script)
    engine.wait_for(lambda: "waiting" in engine.out("logs", container))
    engine.cli("exec", container, "/held/true")
    assert engine.out("logs", container).split() == ["waiting", "BrokenPipeError", "1"]


def test_a_container_that_shares_a_pid_namespace_keeps_its_own_proc_masks(engine: Engine) -> None:
    """The procfs belongs to the other container, but masked and read-only paths are each container's own."""
    neighbour = engine.out("run", "-d", "--privileged", "busybox", "sleep", "1000")
    script = "ps | grep -c 'sleep 1000'; readlink /proc/self; wc -c < /proc/keys; : > /proc/sys/kernel/domainname"
    done = engine.cli("run", "--rm", "--pid", f"container:{neighbour}", "busybox", "sh", "-c", script, check=False)
    engine.cli("rm", "-f", neighbour)
    count, owned, keys = done.stdout.split()
    assert (int(count) >= 1, owned.isdecimal(), keys) == (True, True, "0")
    assert "Read-only file system" in done.stderr
