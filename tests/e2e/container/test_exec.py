"""Exec through the raw API: refusals, fields, and how long an exec is kept."""

import json
import socket
import time
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from tests.deadlines import DEADLINE_S
from tests.support.clients.hijacked import hijacked
from tests.support.commands.containers import FAMILY, sleepers
from tests.support.engine import Engine

pytestmark = pytest.mark.root


@pytest.fixture
def host(engine: Engine) -> str:
    """Return the id of a sleeping container."""
    options = ("-u", "1000", "-w", "/tmp", "-e", "A=1")
    return engine.out("run", "-d", "--name", "host", *options, "busybox", "sleep", "1000")


def refused(answer: tuple[int, bytes]) -> tuple[int, str]:
    status, body = answer
    return status, str(json.loads(body)["message"])


def create(engine: Engine, body: dict[str, Any], name: str = "host") -> tuple[int, str]:
    return refused(engine.request("POST", f"/containers/{name}/exec", body))


def test_a_refused_exec_create_reports_the_reason(engine: Engine, host: str) -> None:
    """No Cmd 400, unknown user 400, unknown container 404, paused, restarting or stopped 409."""
    assert create(engine, {"Cmd": []}) == (400, "No exec command specified")
    status, message = create(engine, {"Cmd": ["true"], "User": "nobody-here"})
    assert (status, message) == (400, "unable to find user nobody-here: no matching entries in passwd file")
    assert create(engine, {"Cmd": ["true"], "Env": ["=x"]}) == (400, "invalid environment variable: =x")
    assert create(engine, {"Cmd": ["true"]}, "stranger") == (404, "No such container: stranger")
    engine.cli("pause", "host")
    message = "Container host is paused, unpause the container before exec"
    assert create(engine, {"Cmd": ["true"]}) == (409, message)
    engine.cli("unpause", "host")
    engine.cli("create", "--name", "still", "busybox", "true")
    still = engine.json("/containers/still/json")["Id"]
    assert create(engine, {"Cmd": ["true"]}, "still") == (409, f"container {still} is not running")
    assert engine.json("/containers/host/json")["ExecIDs"] is None


@pytest.mark.slow
def test_inspect_shows_every_field(engine: Engine, host: str) -> None:
    """Before, during and after the run. ExitCode is null until the exit. The exec is kept after its end."""
    fields = {"AttachStdin": True, "AttachStdout": True, "Privileged": True, "DetachKeys": "ctrl-a"}
    exec_id = engine.create_exec("host", "cat", **fields)
    inspected = engine.json(f"/exec/{exec_id}/json")
    assert inspected == {
        "ID": exec_id, "Running": False, "ExitCode": None, "OpenStdin": True, "OpenStdout": True, "OpenStderr": False,
        "CanRemove": False, "ContainerID": host, "DetachKeys": "ctrl-a", "Pid": 0,
        "ProcessConfig": {"tty": False, "entrypoint": "cat", "arguments": [], "privileged": True, "user": "1000"},
    }  # fmt: skip
    with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
        assert (client.status, client.headers["content-type"]) == (101, "application/vnd.docker.multiplexed-stream")
        assert "api-version" in client.headers
        client.send(b"hello\n")
        client.read_until(b"hello\n")
        running = engine.json(f"/exec/{exec_id}/json")
        assert (running["Running"], running["ExitCode"]) == (True, None)
        assert engine.wait_for(lambda: engine.json(f"/exec/{exec_id}/json")["Pid"]) > 0
        assert engine.json("/containers/host/json")["ExecIDs"] == [exec_id]
        client.close_input()
        client.read_all()
    ended = engine.wait_for(lambda: not (now := engine.json(f"/exec/{exec_id}/json"))["Running"] and now)
    assert (ended["ExitCode"], ended["CanRemove"]) == (0, False)
    assert engine.json("/containers/host/json")["ExecIDs"] is None
    engine.restart()
    assert engine.json(f"/exec/{exec_id}/json")["ExitCode"] == 0
    engine.cli("rm", "-f", "host")
    assert refused(engine.request("GET", f"/exec/{exec_id}/json"))[0] == 404
    assert refused(engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True}))[0] == 404


def test_an_exec_can_be_started_only_once(engine: Engine, host: str) -> None:
    """Already running or finished 409, unknown 404; a detached start returns immediately without a body."""
    exec_id = engine.create_exec("host", "sleep", "1000")
    assert engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True}) == (200, b"")
    running = (409, f"exec command {exec_id} is already running")
    assert refused(engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True})) == running
    with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
        assert client.status == 101
        assert running[1].encode() in client.read_all()
    done = engine.create_exec("host", "true", AttachStdout=True)
    with hijacked(engine, f"/exec/{done}/start", {}) as client:
        client.read_all()
    engine.wait_for(lambda: engine.json(f"/exec/{done}/json")["ExitCode"] == 0)
    ran = (409, f"exec command {done} has already run")
    assert refused(engine.request("POST", f"/exec/{done}/start", {"Detach": True})) == ran
    status, message = refused(engine.request("POST", "/exec/nothing/start", {"Detach": True}))
    assert (status, message) == (404, "No such exec instance: nothing")


def test_a_client_may_attach_to_an_exec_and_then_start_it(engine: Engine, host: str) -> None:
    """Tilt and Watchtower do so. The command runs once, and the first connection gets its output."""
    script = "echo once; until [ -e /tmp/go ]; do sleep 0.05; done; exit 3"
    exec_id = engine.create_exec("host", "sh", "-c", script, AttachStdout=True)
    url = f"/exec/{exec_id}/start"
    with hijacked(engine, url, {"Tty": True}) as client:
        assert engine.request("POST", url, {"Tty": True}) == (
            200,
            f"exec command {exec_id} is already running\r\n".encode(),
        )
        engine.cli("exec", "-u", "0", "host", "touch", "/tmp/go")
        assert client.read_all() == b"once\n"
    engine.wait_for(lambda: engine.json(f"/exec/{exec_id}/json")["ExitCode"] == 3)
    assert engine.request("POST", url, {"Tty": True}) == (200, f"exec command {exec_id} has already run\r\n".encode())


def test_a_command_that_cannot_run_exits_with_126_or_127(engine: Engine, host: str) -> None:
    """The error is in the stream, and the code in inspect: 127 for a missing program, 126 for a file
    that is not a program. A detached start returns 400."""
    for command, code in (("nothing-here", 127), ("/etc", 126)):
        exec_id = engine.create_exec("host", command, AttachStdout=True, AttachStderr=True)
        with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
            assert client.status == 101
            assert command in b"".join(client.read_streams().values()).decode()
        assert engine.json(f"/exec/{exec_id}/json")["ExitCode"] == code
    exec_id = engine.create_exec("host", "nothing-here")
    status, message = refused(engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True}))
    assert (status, "nothing-here" in message) == (400, True)


def test_an_exec_makes_no_working_directory(engine: Engine, host: str) -> None:
    """A container's working directory is created at its start; that of an exec must exist."""
    refused = engine.cli("exec", "-w", "/made/by/nobody", "-u", "0", host, "pwd", check=False)
    assert (refused.returncode, 'chdir to cwd ("/made/by/nobody")' in refused.stdout + refused.stderr) == (127, True)
    assert engine.cli("exec", host, "ls", "/made", check=False).returncode == 1


def test_an_exec_inherits_and_overrides(engine: Engine, host: str) -> None:
    """User, working directory and environment come from the container or from the exec. Privileged gives all
    capabilities."""
    show = ("sh", "-c", "id -u; pwd; echo $A $B; grep CapEff /proc/self/status")

    def status_lines(**fields: Any) -> list[str]:
        exec_id = engine.create_exec("host", *show, AttachStdout=True, **fields)
        with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
            return client.read_streams()[1].decode().split("\n")

    assert status_lines()[:3] == ["1000", "/tmp", "1"]
    assert status_lines(User="0", WorkingDir="/etc", Env=["B=2", "A=3"])[:3] == ["0", "/etc", "3 2"]
    unprivileged, privileged = status_lines(User="0")[3], status_lines(User="0", Privileged=True)[3]
    assert int(unprivileged.split()[1], 16) < int(privileged.split()[1], 16)


def test_the_terminal_of_an_exec_can_be_resized(engine: Engine, host: str) -> None:
    """Set with ConsoleSize of create or start, or with resize during the run. Before the start it is
    400, and so are invalid sizes. Clients before 1.42 have no ConsoleSize."""
    size = ("sh", "-c", "read x; stty size")
    for prefix, at_create, at_start, expected in (
        ("", [30, 90], None, b"30 90"),
        ("", [30, 90], [40, 99], b"40 99"),
        ("/v1.41", [30, 90], None, b"stty: standard input"),
    ):
        body = {"Cmd": size, "Tty": True, "AttachStdin": True, "AttachStdout": True, "ConsoleSize": at_create}
        exec_id = json.loads(engine.request("POST", f"{prefix}/containers/host/exec", body)[1])["Id"]
        start = {"Tty": True, "ConsoleSize": at_start}
        with hijacked(engine, f"{prefix}/exec/{exec_id}/start", start) as client:
            client.send(b"\r")
            assert expected in client.read_all()
    exec_id = engine.create_exec("host", *size, Tty=True, AttachStdin=True, AttachStdout=True)
    assert engine.request("POST", f"/exec/{exec_id}/resize?h=1&w=2")[0] == 400
    with hijacked(engine, f"/exec/{exec_id}/start", {"Tty": True}) as client:
        engine.wait_for(lambda: engine.json(f"/exec/{exec_id}/json")["Running"])
        assert engine.request("POST", f"/exec/{exec_id}/resize?h=50&w=101")[0] == 200
        client.send(b"\r")
        assert b"50 101" in client.read_all()
    for query, message in (
        ("h=x&w=1", 'invalid resize height "x": invalid syntax'),
        ("h=1", 'invalid resize width "": invalid syntax'),
        ("h=1&w=-1", 'invalid resize width "-1": value out of range'),
        ("h=99999999999&w=1", 'invalid resize height "99999999999": value out of range'),
    ):
        assert refused(engine.request("POST", f"/exec/{exec_id}/resize?{query}")) == (400, message)
        assert refused(engine.request("POST", f"/containers/host/resize?{query}")) == (400, message)
    engine.cli("create", "--name", "still", "busybox", "true")
    assert engine.request("POST", "/containers/still/resize?h=1&w=1")[0] == 409


def test_the_terminal_size_given_at_create_applies_from_the_start(engine: Engine) -> None:
    """HostConfig.ConsoleSize, since 1.42."""
    body = {"Image": "busybox", "Tty": True, "Cmd": ["stty", "size"], "HostConfig": {"ConsoleSize": [33, 77]}}
    for prefix, expected in (("", "33 77"), ("/v1.41", "stty: standard input")):
        status, answer = engine.request("POST", f"{prefix}/containers/create", body)
        assert status == 201, answer
        container = json.loads(answer)["Id"]
        engine.cli("start", container)
        engine.cli("wait", container)
        assert engine.out("logs", container).strip() == expected


def test_the_exit_code_is_available_when_the_stream_ends(engine: Engine, host: str) -> None:
    """The CLI queries it as soon as the stream ends. This also applies to a process without output."""
    for number in range(12):
        exec_id = engine.create_exec("host", "sh", "-c", f"echo out; exit {number}", AttachStdout=True)
        with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
            assert client.read_streams() == {1: b"out\n"}
        inspected = engine.json(f"/exec/{exec_id}/json")
        assert (inspected["Running"], inspected["ExitCode"]) == (False, number)


def test_a_process_that_closes_its_output_and_runs_on_keeps_its_client(engine: Engine, host: str) -> None:
    """As in dockerd, the stream ends with the process, because the CLI then queries the exit code once."""
    command = "exec >&- 2>&-; while test ! -e /go; do sleep 0.01; done; exit 4"
    exec_id = engine.create_exec("host", "sh", "-c", command, AttachStdout=True, AttachStderr=True)
    with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
        engine.wait_for(lambda: engine.json(f"/exec/{exec_id}/json")["Running"])
        engine.cli("exec", "-u", "0", "host", "touch", "/go")
        assert client.read_all() == b""
        inspected = engine.json(f"/exec/{exec_id}/json")
        assert (inspected["Running"], inspected["ExitCode"]) == (False, 4)


def begun(engine: Engine, command: list[str]) -> tuple[str, socket.socket]:
    """Start an exec, and return it with a client that has read nothing yet."""
    created = engine.request("POST", "/containers/host/exec", {"Cmd": command, "AttachStdout": True})
    exec_id = json.loads(created[1])["Id"]
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(DEADLINE_S)
    client.connect(str(engine.socket))
    body = b'{"Detach":false,"Tty":false}'
    lines = [f"POST /v1.41/exec/{exec_id}/start HTTP/1.1", "Host: d", "Content-Type: application/json"]
    lines += ["Connection: Upgrade", "Upgrade: tcp", f"Content-Length: {len(body)}", "", ""]
    client.sendall("\r\n".join(lines).encode() + body)
    return exec_id, client


@pytest.mark.parametrize(
    ("command", "output"),
    [(["sh", "-c", "echo out; echo err >&2; sleep 1"], b"out\n"), (["nosuchcommand"], b"executable file not found")],
)
def test_output_is_not_sent_together_with_the_response_headers(
    engine: Engine, host: str, command: list[str], output: bytes
) -> None:
    """docker-py reads the headers with a buffer, and the rest without it. On a busy machine it runs late."""
    _, client = begun(engine, command)
    with client:
        time.sleep(0.4)
        first = client.recv(65536)
        assert first.endswith(b"\r\n\r\n")
        assert output not in first
        received = b""
        while output not in received:
            received += client.recv(65536)


def test_an_exec_exits_even_if_its_client_reads_nothing(engine: Engine, host: str) -> None:
    exec_id, client = begun(engine, ["echo", "out"])
    with client:
        engine.wait_for(lambda: engine.json(f"/exec/{exec_id}/json")["ExitCode"] == 0)


def test_an_exec_is_killed_with_its_children(engine: Engine, host: str) -> None:
    """The container and its other execs continue."""
    victim, other = engine.create_exec("host", "sh", "-c", FAMILY), engine.create_exec("host", "sleep", "200")
    not_running = (409, f"exec {victim} is not running")
    assert refused(engine.request("POST", f"/exec/{victim}/kill")) == not_running
    for exec_id in (victim, other):
        engine.request("POST", f"/exec/{exec_id}/start", {"Detach": True})
    engine.wait_for(lambda: sleepers(engine, "host") == ["1000", "101", "102", "103", "104", "105", "200"])
    engine.cli("pause", "host")
    assert engine.request("POST", f"/exec/{victim}/kill")[0] == 409
    engine.cli("unpause", "host")
    assert engine.request("POST", f"/exec/{victim}/kill") == (204, b"")
    assert engine.json(f"/exec/{victim}/json")["ExitCode"] == 137
    engine.wait_for(lambda: sleepers(engine, "host") == ["1000", "200"])
    assert refused(engine.request("POST", f"/exec/{victim}/kill")) == not_running
    assert engine.request("POST", "/exec/nothing/kill")[0] == 404


@pytest.mark.parametrize("tty", [False, True])
def test_an_exec_ends_with_its_client_if_the_label_says_so(engine: Engine, host: str, tty: bool) -> None:
    """Without the label it continues, as with Docker. The end of its input is no disconnection."""
    label = "--label=ishmael.on-exec-disconnect"
    assert "use kill or none" in engine.cli("create", f"{label}=stop", "busybox", check=False).stderr
    engine.cli("run", "-d", "--name", "tidy", f"{label}=kill", "busybox", "sleep", "1000")
    for name in ("host", "tidy"):
        exec_id = engine.create_exec(name, "sh", "-c", FAMILY, AttachStdout=True, Tty=tty)
        with hijacked(engine, f"/exec/{exec_id}/start", {"Tty": tty}) as client:
            client.close_input()
            engine.wait_for(lambda name=name: len(sleepers(engine, name)) == 6)  # type: ignore[misc]
    engine.wait_for(lambda: sleepers(engine, "tidy") == ["1000"])
    assert len(sleepers(engine, "host")) == 6


def test_exec_and_cp_use_the_whole_container_after_its_process_has_called_chroot(engine: Engine) -> None:
    script = "mkdir /jail; cp -a /bin /jail; exec chroot /jail sh -c 'echo jailed; exec sleep 1000'"
    engine.cli("run", "-d", "--name", "jailed", "busybox", "sh", "-c", script)
    engine.wait_for(lambda: engine.out("logs", "jailed"))
    assert engine.out("exec", "--user", "nobody", "jailed", "id", "-u") == "65534"
    assert engine.request("HEAD", "/containers/jailed/archive?path=/jail/bin")[0] == 200


def probe(engine: Engine, script: str, **fields: Any) -> str:
    """Run an exec as the kubelet does, and return its id."""
    exec_id = engine.create_exec("host", "sh", "-c", script, AttachStdout=True, **fields)
    with hijacked(engine, f"/exec/{exec_id}/start", {}) as client:
        client.read_all()
    assert not engine.json(f"/exec/{exec_id}/json")["Running"]
    return exec_id


def recorded_execs(engine: Engine) -> list[str]:
    filters = {"event": ["exec_start"], "container": [engine.json("/containers/host/json")["Id"]]}
    messages = engine.request("GET", f"/events?since=0&until=0s&filters={quote(json.dumps(filters))}")[1]
    return [json.loads(message)["Actor"]["Attributes"]["execID"] for message in messages.splitlines()]


def test_of_repeated_execs_the_log_gets_the_first_and_each_change(engine: Engine, host: str) -> None:
    script = "echo checked; test ! -e /dev/shm/sick"
    healthy = [probe(engine, script) for _ in range(3)]
    change = probe(engine, "touch /dev/shm/sick")
    sick = [probe(engine, script) for _ in range(3)]
    codes = [engine.json(f"/exec/{exec_id}/json")["ExitCode"] for exec_id in (*healthy, *sick)]
    assert codes == [0, 0, 0, 1, 1, 1]
    assert engine.json(f"/exec/{sick[-1][:20]}/json")["ProcessConfig"]["arguments"] == ["-c", script]
    assert recorded_execs(engine) == [healthy[0], change, sick[0]]
    assert f"exec_repeat (execID {healthy[0][:12]}, program sh, count 2)" in engine.replay("log", "host").stdout
    assert [engine.cli("exec", "host", "echo", "again").stdout for _ in range(3)] == 3 * ["again\n"]
    assert len(recorded_execs(engine)) == 4


def test_an_exec_that_differs_from_the_last_one_is_recorded(engine: Engine, host: str) -> None:
    differences = ({}, {"Env": ["B=2"]}, {"User": "0"}, {"WorkingDir": "/"}, {"Privileged": True}, {"Tty": True})
    expected = [probe(engine, "true", **fields) for fields in differences]
    expected.append(engine.create_exec("host", "sh", "-c", "true", AttachStdout=True))
    engine.post(f"/exec/{expected[-1]}/start", {"Detach": True})
    engine.cli("restart", "-t", "0", "host")
    expected.append(probe(engine, "true"))
    assert recorded_execs(engine) == expected


@pytest.mark.slow
def test_a_repeat_is_recorded_when_it_is_killed_or_runs_long(engine: Engine, host: str) -> None:
    script = "echo begun; test ! -e /dev/shm/slow || sleep 1000"
    first = probe(engine, script)
    probe(engine, "touch /dev/shm/slow")
    killed, slow = (engine.create_exec("host", "sh", "-c", script, AttachStdout=True) for _ in range(2))
    with hijacked(engine, f"/exec/{killed}/start", {}) as one, hijacked(engine, f"/exec/{slow}/start", {}) as other:
        one.read_until(b"begun")
        other.read_until(b"begun")
        assert engine.json("/containers/host/json")["ExecIDs"] == [killed, slow]
        engine.post(f"/exec/{killed}/kill")
        assert engine.json(f"/exec/{killed}/json")["ExitCode"] == 137
        assert {first, killed} < set(recorded_execs(engine))
        engine.wait_for(lambda: slow in recorded_execs(engine))
        engine.restart()
        assert engine.json(f"/exec/{slow}/json")["Running"]


@pytest.mark.slow
def test_a_repeat_that_ends_during_a_restart_of_the_engine_keeps_its_exit_code(engine: Engine, tmp_path: Path) -> None:
    engine.cli("run", "-d", "--name=host", "-v", f"{tmp_path}:/gate", "busybox", "sleep", "1000")
    script = "echo begun; while [ -e /gate/closed ]; do sleep 0.05; done; echo ended; exit 7"
    probe(engine, script)
    (tmp_path / "closed").touch()
    repeat = engine.create_exec("host", "sh", "-c", script, AttachStdout=True)
    with hijacked(engine, f"/exec/{repeat}/start", {}) as stream:
        stream.read_until(b"begun")
        engine.stop()
        (tmp_path / "closed").unlink()
        stream.read_until(b"ended")
        engine.start()
    engine.wait_for(lambda: engine.json(f"/exec/{repeat}/json")["ExitCode"] == 7)
