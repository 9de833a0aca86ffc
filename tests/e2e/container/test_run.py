"""`docker run`, `docker exec` and their exit codes."""

import os
import shutil
import struct
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.core]


@pytest.mark.slow
def test_run_rm_echoes_and_leaves_no_container(engine: Engine) -> None:
    """The output, the exit, the removal."""
    done = engine.cli("run", "--rm", "busybox", "echo", "hi")
    assert (done.stdout, done.stderr) == ("hi\n", "")
    assert engine.out("ps", "-aq") == ""


def test_piped_input_is_echoed_and_eof_ends_the_container(engine: Engine) -> None:
    """Half-closing the connection reaches the process as end of file."""
    assert engine.out("run", "-i", "--rm", "busybox", "cat", data="x\n") == "x"
    text = "a line of text\n" * 200_000
    assert engine.cli("run", "-i", "--rm", "busybox", "cat", data=text).stdout == text


def test_the_two_streams_stay_apart(engine: Engine) -> None:
    done = engine.cli("run", "--rm", "busybox", "sh", "-c", "echo out; echo err >&2")
    assert (done.stdout, done.stderr) == ("out\n", "err\n")


@pytest.mark.parametrize(
    ("command", "code"),
    [(("true",), 0), (("sh", "-c", "exit 1"), 1), (("sh", "-c", "exit 42"), 42), (("sh", "-c", "kill -9 $$"), 137)],
)
def test_run_exits_with_the_commands_exit_code(engine: Engine, command: tuple[str, ...], code: int) -> None:
    """No process in the container can kill pid 1, so a child of the shell is killed with -9."""
    if code == 137:
        command = ("sh", "-c", "sh -c 'kill -9 $$'; exit $?")
    assert engine.cli("run", "--rm", "busybox", *command, check=False).returncode == code


@pytest.mark.runc_since("1.2")
@pytest.mark.parametrize(
    ("program", "error"),
    [("crlf", "no such file or directory"), ("text", "exec format error"), ("capable", "operation not permitted")],
)
def test_a_program_that_the_kernel_refuses_prints_the_error_and_exits_255(
    engine: Engine, tmp_path: Path, program: str, error: str
) -> None:
    """The container has started, so `docker logs` has the reason and a restart policy applies."""
    (tmp_path / "crlf").write_bytes(b"#!/bin/sh\r\n")
    (tmp_path / "text").write_text("true\n")
    shutil.copy("/bin/busybox", tmp_path / "capable")
    (tmp_path / program).chmod(0o755)
    net_bind_service = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
    os.setxattr(tmp_path / "capable", "security.capability", net_bind_service)
    options = (f"--volume={tmp_path}:/programs", "--cap-drop=ALL", "busybox")
    expected = (255, f"exec /programs/{program}: {error}\n")
    done = engine.cli("run", "--name=refused", *options, f"/programs/{program}", check=False)
    assert (done.returncode, done.stderr) == (255, engine.cli("logs", "refused").stderr) == expected
    done = engine.cli("exec", engine.out("run", "-d", *options, "sleep", "999"), f"/programs/{program}", check=False)
    assert (done.returncode, done.stderr) == expected


def test_run_of_a_missing_command_exits_127(engine: Engine) -> None:
    """The client gets the reason, and `--rm` still removes the container."""
    done = engine.cli("run", "--rm", "busybox", "nosuchcommand", check=False)
    assert done.returncode == 127
    assert "nosuchcommand" in done.stderr
    assert "executable file not found in $PATH" in done.stderr
    assert "OCI runtime create failed" in done.stderr
    assert "shim" not in done.stderr
    assert ("runc" in done.stderr) == bool(engine.runc)
    assert engine.out("ps", "-aq") == ""


@pytest.mark.parametrize("command", ["/etc/passwd", "/etc"])
def test_run_of_something_not_executable_exits_126(engine: Engine, command: str) -> None:
    done = engine.cli("run", "--rm", "busybox", command, check=False)
    assert done.returncode == 126
    assert "permission denied" in done.stderr or "is a directory" in done.stderr


def test_a_failed_start_stays_created_with_its_error(engine: Engine) -> None:
    """State.Error and the exit code are stored."""
    engine.cli("run", "--name", "broken", "busybox", "nosuchcommand", check=False)
    state = engine.json("/containers/broken/json")["State"]
    assert state["Status"] == "created"
    assert state["ExitCode"] == 127
    assert "nosuchcommand" in state["Error"]


@pytest.mark.parametrize(("signal", "code"), [("KILL", 137), ("TERM", 143)])
def test_a_killed_container_reports_the_signal(engine: Engine, signal: str, code: int) -> None:
    """PID 1 has no default signal handlers, so `trap` defines one for TERM."""
    script = "trap 'exit 143' TERM; echo ready; while :; do sleep 0.05; done"
    engine.cli("run", "-d", "--name", "victim", "busybox", "sh", "-c", script)
    engine.wait_for(lambda: "ready" in engine.out("logs", "victim"))
    engine.cli("kill", "-s", signal, "victim")
    assert engine.out("wait", "victim") == str(code)
    assert engine.json("/containers/victim/json")["State"]["ExitCode"] == code


def test_init_forwards_signals_and_reaps(engine: Engine) -> None:
    """PID 1 is docker-init; a plain `sleep` ends with 143 after SIGTERM."""
    engine.cli("run", "-d", "--init", "--name", "kept", "busybox", "sleep", "1000")
    assert "init" in engine.out("exec", "kept", "cat", "/proc/1/cmdline").replace("\0", " ")
    assert engine.out("exec", "kept", "stat", "-c", "%F", "/sbin/docker-init") == "regular file"
    engine.cli("stop", "-t", "20", "kept", timeout_s=15)
    assert engine.out("inspect", "-f", "{{.State.ExitCode}}", "kept") == "143"


@pytest.mark.slow
@pytest.mark.parametrize(("command", "code"), [("exit 0", 0), ("exit 1", 1), ("kill -9 $$", 137), ("kill $$", 143)])
def test_exec_exits_with_the_commands_exit_code(engine: Engine, command: str, code: int) -> None:
    engine.cli("run", "-d", "--name", "host", "busybox", "sleep", "1000")
    assert engine.cli("exec", "host", "sh", "-c", command, check=False).returncode == code


def test_exec_of_a_missing_or_non_executable_command_fails(engine: Engine) -> None:
    """The exit codes are 127 and 126, with a reason in the stream."""
    engine.cli("run", "-d", "--name", "host", "busybox", "sleep", "1000")
    missing = engine.cli("exec", "host", "nosuchcommand", check=False)
    assert missing.returncode == 127
    assert "nosuchcommand" in missing.stdout + missing.stderr
    assert engine.cli("exec", "host", "/etc/passwd", check=False).returncode == 126
    assert engine.cli("exec", "-d", "host", "nosuchcommand", check=False).returncode != 0


def test_exec_takes_input_user_directory_and_environment(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "host", "-e", "FROM=run", "busybox", "sleep", "1000")
    assert engine.out("exec", "-i", "host", "wc", "-l", data="1\n2\n3\n") == "3"
    output = engine.out(
        "exec",
        "-u",
        "65534:5",
        "-w",
        "/tmp",
        "-e",
        "EXTRA=1",
        "host",
        "sh",
        "-c",
        "id -u; id -g; pwd; echo $FROM $EXTRA",
    )
    assert output.split() == ["65534", "5", "/tmp", "run", "1"]
    unknown = engine.cli("exec", "-u", "nosuchuser", "host", "true", check=False)
    assert unknown.returncode != 0
    assert "unable to find user nosuchuser" in unknown.stderr + unknown.stdout


def test_a_detached_exec_keeps_running(engine: Engine) -> None:
    """-d returns immediately."""
    engine.cli("run", "-d", "--name", "host", "busybox", "sleep", "1000")
    engine.cli("exec", "-d", "host", "sh", "-c", "echo done > /tmp/mark; sleep 1000")
    engine.wait_for(lambda: engine.out("exec", "host", "sh", "-c", "cat /tmp/mark 2>/dev/null || true") == "done")
    assert len(engine.json("/containers/host/json")["ExecIDs"]) >= 1


def test_exec_needs_a_running_container(engine: Engine) -> None:
    """The response is 409 for a created, exited or paused container."""
    engine.cli("create", "--name", "idle", "busybox", "true")
    assert "is not running" in engine.cli("exec", "idle", "true", check=False).stderr
    engine.cli("run", "-d", "--name", "frozen", "busybox", "sleep", "1000")
    engine.cli("pause", "frozen")
    status, body = engine.request("POST", "/containers/frozen/exec", {"Cmd": ["true"]})
    assert status == 409
    assert b"is paused, unpause the container before exec" in body


def test_attach_shows_only_new_output(engine: Engine) -> None:
    """The attach ends with the container's exit code."""
    script = "echo early; while [ ! -e /tmp/go ]; do sleep 0.02; done; echo late; exit 7"
    container_id = engine.out("run", "-d", "--name", "slow", "busybox", "sh", "-c", script)
    engine.wait_for(lambda: engine.out("logs", "slow") == "early")
    attachments = ("events", "--since=0", "--until=0s", "-f", "event=attach", "-f", f"container={container_id}")
    with ThreadPoolExecutor() as threads:
        attached = threads.submit(engine.cli, "attach", "--no-stdin", "slow", check=False)
        engine.wait_for(lambda: engine.out(*attachments))
        engine.touch_to_exit("slow", "/tmp/go")
        done = attached.result()
    assert (done.stdout, done.returncode) == ("late\n", 7)


def test_create_start_attached_and_start_again(engine: Engine) -> None:
    """`start -a` shows the output of each run."""
    engine.cli("create", "--name", "twice", "busybox", "echo", "again")
    assert engine.out("start", "-a", "twice") == "again"
    assert engine.out("start", "-a", "twice") == "again"
    assert engine.out("logs", "twice") == "again\nagain"


def test_a_detached_run_prints_the_id(engine: Engine) -> None:
    """The full id, a unique beginning of it, and the name identify it."""
    container_id = engine.out("run", "-d", "--name", "found", "busybox", "sleep", "1000")
    assert len(container_id) == 64
    for reference in (container_id, container_id[:8], "found", "/found"):
        assert engine.out("inspect", "-f", "{{.Id}}", reference) == container_id
