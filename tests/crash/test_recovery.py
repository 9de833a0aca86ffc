"""Recovery at the start: running containers, exits during the engine's absence, a dead supervisor, deleted
projections."""

import json
import os
import select
import signal
import sqlite3
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.drivers.linux.supervisor import kernel
from replay.verify.hash_chain import verify
from tests.crash.workload import ENDLESS, Workload, check_log, runs_of
from tests.deadlines import DEADLINE_S
from tests.e2e.conftest import clear
from tests.support.audit import events_of, settled_without_leaks
from tests.support.commands.containers import state_of
from tests.support.engine import Engine, run_replay, running_engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine() as engine:
        yield engine


@pytest.fixture
def engine(module_engine: Engine) -> Iterator[Engine]:
    """The module's engine, which has only busybox when the test begins."""
    yield module_engine
    print(module_engine.log_tails())
    if module_engine.process is None:
        module_engine.start()
    clear(module_engine)


@pytest.fixture
def new_engine() -> Iterator[Engine]:
    """An engine without a history."""
    with running_engine() as engine:
        yield engine


def log_of(engine: Engine, name: str) -> Path:
    return Path(engine.json(f"/containers/{name}/json")["LogPath"])


def run(engine: Engine, name: str, workload: Workload, *options: str) -> None:
    engine.out("run", "-d", "--name", name, *options, "busybox", *workload.command)


def kill_process(pid: int) -> None:
    """Kill a process of a container from outside, and wait until it has exited."""
    descriptor = kernel.pidfd_open(pid)
    try:
        os.kill(pid, signal.SIGKILL)
        assert select.select([descriptor], [], [], DEADLINE_S)[0], "it does not die"
    except ProcessLookupError:
        return
    finally:
        os.close(descriptor)


# -- running containers ------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("end", ["kill", "stop"])
def test_containers_keep_running_while_the_engine_is_down(engine: Engine, end: str) -> None:
    run(engine, "worker", Workload(lines=ENDLESS), "-p", "80")
    pid = state_of(engine, "worker")["Pid"]
    log = log_of(engine, "worker")
    status = getattr(engine, end)()
    assert end == "kill" or status == 0
    before = runs_of_file(log, pid)
    engine.wait_for(lambda: runs_of_file(log, pid) > before)  # the container's output is still written to its log
    engine.start()
    assert state_of(engine, "worker")["Pid"] == pid
    assert state_of(engine, "worker")["Running"] is True
    check_log(log_of(engine, "worker"), Workload(lines=ENDLESS), ended=False, cut=True)
    settled_without_leaks(engine)


def runs_of_file(log: Path, pid: int) -> int:
    assert Path(f"/proc/{pid}").exists()
    return sum(runs_of(log)["stdout"])


# An engine that stops waits five seconds for attached clients; the longer run exceeds this.
@pytest.mark.slow
@pytest.mark.parametrize(("end", "pause_s"), [("stop", 0.13), ("kill", 0.05)])
def test_an_attached_client_keeps_its_output_while_the_engine_is_away(engine: Engine, end: str, pause_s: float) -> None:
    script = f'i=0; while [ $i -lt 60 ]; do i=$((i+1)); echo "o $i"; sleep {pause_s}; done; exit 7'
    client = subprocess.Popen(
        [tool("docker"), "run", "--name", "worker", "busybox", "sh", "-c", script],
        env=engine.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    )  # fmt: skip
    assert client.stdout is not None
    lines = [client.stdout.readline() for _ in range(5)]
    getattr(engine, end)()
    lines += [client.stdout.readline() for _ in range(10)]
    engine.start()
    lines += client.stdout.readlines()
    client.communicate(timeout=2 * DEADLINE_S)
    assert lines == [f"o {number}\n" for number in range(1, 61)]
    # The CLI's own wait request was interrupted with the engine. A new one returns the code.
    assert engine.out("wait", "worker") == "7"
    assert engine.out("logs", "worker").splitlines() == [f"o {number}" for number in range(1, 61)]


# -- exits without an engine -------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_an_exit_while_the_engine_is_dead_is_found_with_its_code(engine: Engine) -> None:
    codes = {f"ends-{code}": code for code in (0, 1, 42, 126, 255)}
    for name, code in codes.items():
        run(engine, name, Workload(lines=21, code=code))
    run(engine, "killed", Workload(lines=ENDLESS))
    pids = {name: state_of(engine, name)["Pid"] for name in codes}
    victim = state_of(engine, "killed")["Pid"]
    engine.kill()
    kill_process(victim)
    engine.wait_for(lambda: not any(is_alive(pid) for pid in pids.values()))
    engine.start()
    settled_without_leaks(engine)
    assert {name: state_of(engine, name)["ExitCode"] for name in codes} == codes
    assert state_of(engine, "killed")["ExitCode"] == 137
    for name in codes:
        check_log(log_of(engine, name), Workload(lines=21), ended=True, cut=False)


def is_alive(pid: int) -> bool:
    return pid > 0 and Path(f"/proc/{pid}").exists()


@pytest.mark.slow
def test_an_oom_kill_while_the_engine_is_dead_is_found(engine: Engine) -> None:
    eats = "sleep 1; exec dd if=/dev/zero of=/dev/null bs=200M"
    engine.out("run", "-d", "--name", "eater", "-m", "20m", "--memory-swap", "20m", "busybox", "sh", "-c", eats)
    pid = state_of(engine, "eater")["Pid"]
    engine.kill()
    engine.wait_for(lambda: not is_alive(pid))
    engine.start()
    settled_without_leaks(engine)
    state = state_of(engine, "eater")
    assert (state["OOMKilled"], state["ExitCode"]) == (True, 137)


@pytest.mark.slow
def test_a_shortage_of_memory_while_the_engine_is_dead_is_reported_by_the_next_one(engine: Engine) -> None:
    eats = "sleep 1; tail /dev/zero; exec sleep 1000"
    engine.out("run", "-d", "--name", "eater", "-m", "16m", "--memory-swap", "16m", "busybox", "sh", "-c", eats)
    pid = state_of(engine, "eater")["Pid"]
    engine.kill()
    engine.wait_for(lambda: Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"sleep\x001000"))
    engine.start()
    engine.wait_for(lambda: state_of(engine, "eater")["OOMKilled"])
    assert state_of(engine, "eater")["Running"]


@pytest.mark.slow
def test_a_restart_policy_restarts_a_container_that_exited_while_the_engine_was_down(engine: Engine) -> None:
    run(engine, "always", Workload(lines=ENDLESS), "--restart", "always")
    run(engine, "never", Workload(lines=ENDLESS))
    pids = [state_of(engine, name)["Pid"] for name in ("always", "never")]
    engine.kill()
    for pid in pids:
        kill_process(pid)
    engine.start()
    settled_without_leaks(engine)
    engine.wait_for(lambda: state_of(engine, "always")["Running"])
    assert state_of(engine, "always")["Pid"] not in (0, *pids)
    assert engine.json("/containers/always/json")["RestartCount"] == 1
    assert (state_of(engine, "never")["Running"], state_of(engine, "never")["ExitCode"]) == (False, 137)


@pytest.mark.slow
def test_an_auto_remove_container_is_removed_if_it_exited_while_the_engine_was_down(engine: Engine) -> None:
    run(engine, "brief", Workload(lines=41), "--rm", "-v", "/anonymous")
    run(engine, "victim", Workload(lines=ENDLESS), "--rm")
    brief, victim = (state_of(engine, name)["Pid"] for name in ("brief", "victim"))
    engine.kill()
    kill_process(victim)
    engine.wait_for(lambda: not is_alive(brief))
    engine.start()
    engine.wait_for(lambda: engine.json("/containers/json?all=1") == [])
    settled_without_leaks(engine)
    assert engine.json("/volumes")["Volumes"] in (None, [])


@pytest.mark.slow
def test_execs_that_run_or_exit_while_the_engine_is_down_are_recovered(engine: Engine) -> None:
    run(engine, "host", Workload(lines=ENDLESS))
    ids = {}
    for name, seconds in (("short", "0.5"), ("long", "1000")):
        command = ["sh", "-c", f"sleep {seconds}; exit 9"]
        ids[name] = json.loads(engine.request("POST", "/containers/host/exec", {"Cmd": command})[1])["Id"]
        assert engine.request("POST", f"/exec/{ids[name]}/start", {"Detach": True})[0] == 200
    short = engine.json(f"/exec/{ids['short']}/json")["Pid"]
    engine.kill()
    engine.wait_for(lambda: not is_alive(short))
    engine.start()
    engine.wait_for(lambda: not engine.json(f"/exec/{ids['short']}/json")["Running"])
    assert engine.json(f"/exec/{ids['short']}/json")["ExitCode"] == 9
    assert engine.json(f"/exec/{ids['long']}/json")["Running"] is True
    engine.out("rm", "-f", "host")
    settled_without_leaks(engine)


@pytest.mark.slow
def test_policies_start_stopped_containers_at_boot_as_docker_does(engine: Engine) -> None:
    for policy in ("always", "unless-stopped", "on-failure", "no"):
        run(engine, policy, Workload(lines=ENDLESS), "--restart", policy)
        engine.out("stop", "-t", "5", policy)
    engine.out("create", "--name", "new", "--restart", "always", "busybox", "true")
    engine.restart()
    settled_without_leaks(engine)
    engine.wait_for(lambda: state_of(engine, "always")["Running"] and state_of(engine, "on-failure")["Running"])
    assert [state_of(engine, name)["Running"] for name in ("unless-stopped", "no", "new")] == [False] * 3


# -- a dead supervisor -------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("engine_dies", [False, True])
def test_with_the_supervisor_gone_its_containers_are_ended_and_reported_lost(
    new_engine: Engine, engine_dies: bool
) -> None:
    """They could no longer be stopped or attached to, and their exit code would be lost, so they are not left
    running."""
    run(new_engine, "worker", Workload(lines=ENDLESS), "-p", "80")
    run(new_engine, "steady", Workload(lines=ENDLESS), "--restart", "always")
    run(new_engine, "frozen", Workload(lines=ENDLESS))
    new_engine.out("pause", "frozen")  # on cgroup version 1 a frozen process cannot be killed
    frozen = state_of(new_engine, "frozen")["Pid"]
    new_engine.out("create", "--name", "idle", "busybox", "true")
    pid = state_of(new_engine, "worker")["Pid"]
    new_engine.out("exec", "-d", "worker", "sleep", "1000")
    if engine_dies:
        new_engine.kill()
    new_engine.end_supervisor()
    if engine_dies:
        new_engine.start()
    new_engine.wait_for(lambda: not is_alive(pid) and not is_alive(frozen))
    new_engine.wait_for(lambda: not state_of(new_engine, "worker")["Running"])
    settled_without_leaks(new_engine)
    assert state_of(new_engine, "worker")["ExitCode"] == 255
    new_engine.wait_for(lambda: state_of(new_engine, "steady")["Running"])
    assert state_of(new_engine, "idle")["Status"] == "created"
    assert [event.event.lost for event in events_of(new_engine) if event.event.NAME == "container.exited"][:2] == [
        True,
        True,
    ]
    assert new_engine.out("run", "--rm", "busybox", "echo", "next") == "next"


@pytest.mark.slow
def test_the_engine_survives_repeated_kills_of_starting_supervisors(new_engine: Engine) -> None:
    """The kernel may do this when memory is short: one supervisor after the other is killed."""
    new_engine.out("run", "--rm", "busybox", "true")  # an idle engine has no supervisor
    killed, deadline = set[int](), time.monotonic() + DEADLINE_S
    while len(killed) <= 6 and time.monotonic() < deadline:
        killed |= set(new_engine.supervisors())
        new_engine.end_supervisor()
    assert len(killed) > 3
    assert new_engine.process is not None
    assert new_engine.process.poll() is None
    assert new_engine.out("run", "--rm", "busybox", "echo", "next") == "next"
    settled_without_leaks(new_engine)


# -- projections and caches --------------------------------------------------------------------------------------------


def populate(engine: Engine) -> None:
    engine.out("network", "create", "--label", "a=b", "backend")
    engine.out("volume", "create", "--label", "c=d", "data")
    engine.out("tag", "busybox", "other:v1")
    run(engine, "running", Workload(lines=ENDLESS), "-p", "80", "--network", "backend", "-v", "data:/data")
    engine.out("run", "--name", "ended", "-v", "/anonymous", "busybox", "sh", "-c", "exit 3", check=False)
    engine.out("create", "--name", "new", "-l", "e=f", "busybox", "true")
    engine.out("run", "--rm", "busybox", "true")
    engine.out("exec", "running", "true")
    engine.out("rename", "new", "newer")
    engine.out("pause", "running")


def answers(engine: Engine, until: str) -> dict[str, bytes]:
    """Return all responses. Status contains an age; nothing else may depend on the clock."""
    bodies = {}
    for path in (
        "/containers/json?all=1",
        "/images/json?all=1",
        "/networks",
        "/volumes",
        f"/events?since=0&until={until}",
    ):
        status, body = engine.request("GET", path)
        assert status == 200, body
        bodies[path] = body
    rows = json.loads(bodies["/containers/json?all=1"])
    for row in rows:
        del row["Status"]
    bodies["/containers/json?all=1"] = json.dumps(rows).encode()
    return bodies


def test_responses_are_identical_after_all_views_and_caches_are_deleted(new_engine: Engine) -> None:
    populate(new_engine)
    settled_without_leaks(new_engine)
    until = f"{time.time():.9f}"
    before = answers(new_engine, until)
    assert before[f"/events?since=0&until={until}"].count(b"\n") > 20
    assert new_engine.stop() == 0
    for file in [*new_engine.data_root.glob("views*.db*"), new_engine.data_root / "engine-id"]:
        if file.name.startswith("views"):
            file.unlink()
    new_engine.start()
    assert answers(new_engine, until) == before
    new_engine.kill()
    for file in new_engine.data_root.glob("views*.db*"):
        file.write_bytes(b"no database at all")
    new_engine.start()
    assert answers(new_engine, until) == before


# -- verification of the log -------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_byte_flipped_anywhere_in_the_stored_events_is_found_with_its_position(
    new_engine: Engine, tmp_path: Path
) -> None:
    populate(new_engine)
    new_engine.stop()
    original = (new_engine.data_root / "events.db").read_bytes()
    head = len(events_of(new_engine))
    copy = tmp_path / "events.db"
    for position in range(1, head + 1, max(1, head // 25)):
        for column in ("originator_id", "topic", "state"):
            copy.write_bytes(original)
            flip(copy, position, column, position)
            assert position in [finding.position for finding in verify(copy).findings], (position, column)
    result = replay_verify(copy)
    assert result.returncode != 0
    assert f" @{position} " in result.stdout
    copy.write_bytes(original)
    assert replay_verify(copy).returncode == 0


def flip(path: Path, position: int, column: str, salt: int) -> None:
    """Change one bit of a stored value without updating the chain."""
    with sqlite3.connect(path) as connection:
        (value,) = connection.execute(f"SELECT {column} FROM stored_events WHERE rowid=?", (position,)).fetchone()
        data = bytearray(value.encode() if isinstance(value, str) else value)
        data[salt % len(data)] ^= 1
        changed: str | bytes = data.decode() if isinstance(value, str) else bytes(data)
        connection.execute(f"UPDATE stored_events SET {column}=? WHERE rowid=?", (changed, position))
    connection.close()


def replay_verify(path: Path) -> subprocess.CompletedProcess[str]:
    return run_replay("--log", str(path), "verify")
