"""An engine that stops its containers at its end: with `--live-restore=false`, or with the host."""

import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.commands.containers import lives
from tests.support.engine import Engine, running_engine

pytestmark = pytest.mark.root
PATIENT = "trap 'echo asked; sleep 1; echo tidy; exit 3' TERM; echo ready; while :; do sleep 0.05; done"
STUBBORN = "trap 'echo asked' TERM; echo ready; while :; do sleep 0.05; done"
ASKED_TWICE = "trap 'echo asked; [ ! -e /once ] || exit 3; touch /once' TERM; echo ready; while :; do sleep 0.05; done"
POLICIES = ("always", "unless-stopped", "on-failure", "no")


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with running_engine("--live-restore=false", "--shutdown-timeout=1") as engine:
        yield engine


def run(engine: Engine, name: str, script: str, *options: str) -> int:
    """Return the pid of a container that has set its signal handlers."""
    engine.cli("run", "-d", "--name", name, *options, "busybox", "sh", "-c", script)
    engine.wait_for(lambda: "ready" in engine.out("logs", name))
    pid = engine.json(f"/containers/{name}/json")["State"]["Pid"]
    assert isinstance(pid, int)
    return pid


def state(engine: Engine, name: str) -> tuple[str, int]:
    state = engine.json(f"/containers/{name}/json")["State"]
    return state["Status"], state["ExitCode"]


@pytest.mark.slow
def test_containers_get_their_stop_signal_and_their_stop_timeout(engine: Engine) -> None:
    """The container's timeout may exceed the engine's limit, which is then raised. This also applies to a
    paused container. Then SIGKILL follows."""
    pids = [run(engine, "patient", PATIENT), run(engine, "stubborn", STUBBORN, "--stop-timeout", "2")]
    pids.append(run(engine, "by-int", PATIENT.replace("TERM", "INT"), "--stop-signal", "INT"))
    pids.append(run(engine, "endless", PATIENT, "--stop-timeout", str(2**40)))
    pids.append(run(engine, "frozen", PATIENT))
    engine.cli("pause", "frozen")
    assert engine.stop() == 0
    assert not any(lives(pid) for pid in pids)
    engine.start()
    assert {name: state(engine, name) for name in ("patient", "endless", "by-int", "frozen", "stubborn")} == {
        "patient": ("exited", 3),
        "endless": ("exited", 3),
        "by-int": ("exited", 3),
        "frozen": ("exited", 3),
        "stubborn": ("exited", 137),
    }
    assert engine.out("logs", "patient").split() == ["ready", "asked", "tidy"]


@pytest.mark.slow
def test_the_next_engine_starts_containers_according_to_their_restart_policies(engine: Engine) -> None:
    """The engine's end is not a stop by a user; a container that waits for a restart is stopped,
    too."""
    for policy in POLICIES:
        run(engine, policy, PATIENT, "--restart", policy)
        run(engine, f"stopped-{policy}", PATIENT, "--restart", policy)
        engine.cli("stop", "-t", "0", f"stopped-{policy}")
    engine.cli("run", "-d", "--name", "loops", "--restart", "unless-stopped", "busybox", "false")
    engine.wait_for(lambda: engine.json("/containers/loops/json")["RestartCount"] > 2)
    engine.cli("run", "-d", "--name", "gone", "--rm", "busybox", "sleep", "1000")
    assert engine.stop() == 0
    engine.start()
    expected = {"always", "unless-stopped", "on-failure", "stopped-always", "stopped-on-failure"}
    assert {row["Names"][0][1:] for row in engine.json("/containers/json")} - {"loops"} == expected, (
        "at the first answer"
    )
    engine.wait_for(lambda: state(engine, "loops")[0] in ("running", "restarting"))
    assert engine.request("GET", "/containers/gone/json")[0] == 404
    assert state(engine, "no") == ("exited", 3)
    assert state(engine, "stopped-unless-stopped") == ("exited", 137)


def test_the_next_engine_finishes_a_shutdown_that_a_crash_interrupted(engine: Engine) -> None:
    """The stop was requested, so the next engine repeats it. Then the restart policy applies."""
    before = run(engine, "web", ASKED_TWICE, "--restart", "unless-stopped", "--stop-timeout", "300")
    assert engine.process is not None
    engine.process.send_signal(signal.SIGTERM)
    engine.wait_for(lambda: "asked" in log_of(engine))
    engine.kill()
    assert lives(before)
    engine.start()
    engine.wait_for(lambda: not lives(before))
    engine.wait_for(lambda: engine.json("/containers/web/json")["State"]["Pid"] not in (0, before))


def test_containers_of_a_killed_engine_are_stopped_by_the_next(engine: Engine) -> None:
    pids = [run(engine, policy, PATIENT, "--restart", policy) for policy in ("no", "unless-stopped")]
    engine.kill()
    engine.start()
    engine.wait_for(lambda: state(engine, "no") == ("exited", 3))
    engine.wait_for(lambda: engine.json("/containers/unless-stopped/json")["State"]["Pid"] not in (0, *pids))


@pytest.mark.slow
def test_a_third_signal_ends_the_engine_at_once(engine: Engine) -> None:
    """Containers that do not end are left running, and the next engine finds them."""
    other = run(engine, "other", STUBBORN, "--restart", "always", "--stop-timeout", "1")
    pid = run(engine, "endless", STUBBORN, "--stop-timeout", "-1")
    assert engine.process is not None
    engine.process.send_signal(signal.SIGTERM)
    engine.wait_for(lambda: "asked" in log_of(engine))
    engine.process.send_signal(signal.SIGINT)
    engine.wait_for(lambda: "SIGINT: containers are still stopping" in engine.log.read_text())
    engine.process.send_signal(signal.SIGTERM)
    assert engine.process.wait(DEADLINE_S) == 128 + signal.SIGTERM
    engine.process = None
    assert lives(pid)
    engine.start()
    engine.wait_for(lambda: engine.json("/containers/other/json")["State"]["Pid"] not in (0, other))
    assert not lives(other)
    assert state(engine, "endless")[0] == "running"


def log_of(engine: Engine) -> str:
    """Return the containers' output from their log files, because the engine may be closing."""
    files = engine.data_root.glob("containers/*/*.log")
    return "".join(file.read_text() for file in files)


@pytest.mark.slow
def test_containers_stop_in_reverse_order_at_host_shutdown_but_outlive_the_engine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With live-restore, the engine asks systemd why it is being stopped."""
    systemctl = tmp_path / "systemctl"
    systemctl.write_text(f'#!/bin/sh\n[ "$*" = is-system-running ] && cat {tmp_path}/state; exit 1\n')
    systemctl.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager, running_engine() as engine:
        manager.bind(str(tmp_path / "notify"))
        pids = [run(engine, "db", PATIENT), run(engine, "web", PATIENT, "--volumes-from", "db")]
        for system_state, outlives in (("degraded", True), ("stopping", False)):
            (tmp_path / "state").write_text(f"{system_state}\n")
            assert engine.stop() == 0
            assert [lives(pid) for pid in pids] == [outlives] * 2
            engine.start()
        assert "It was stopped after web." in engine.replay("why", "db").stdout
        manager.settimeout(DEADLINE_S)
        while not manager.recv(100).startswith(b"EXTEND_TIMEOUT_USEC="):
            pass
