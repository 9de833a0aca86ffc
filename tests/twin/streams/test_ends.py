"""How attachments end: {before the start, running, after the exit} x {half-close, close, unread input, cut} x {unix,
TCP, TLS}, for containers and execs. dockerd must pass the same tests, except for those that kill a part of the engine.
"""

import contextlib
import os
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from engine.lib.tls.contexts import client_context
from tests.deadlines import DEADLINE_S
from tests.support.certificates import Authority
from tests.support.clients.hijacked import HijackedClient, TlsSocket, hijack
from tests.support.engine import COMMAND_S, Daemon, Engine, add_namespace, running_engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.dockerd import running_dockerd
from tests.support.servers.registry import TOOLS, tool
from tests.twin.twins import find_peer, peer_flags

pytestmark = [pytest.mark.root, pytest.mark.slow]

PORT = 2376
BEFORE, RUNNING, AFTER = "before the start", "running", "after the exit"
OUTPUT = "".join(f"{number}\n" for number in range(1, 5001)).encode()
ENDING = "seq 5000; exit 7"
SYSTEM_ERROR = 3
TRANSPORTS = ("unix", "tcp", "tls")
ENGINES = [f"ishmael-{transport}" for transport in TRANSPORTS]
DOCKERDS = [f"dockerd-{transport}" for transport in TRANSPORTS]

each_phase = pytest.mark.parametrize("phase", [BEFORE, RUNNING, AFTER])
each_kind = pytest.mark.parametrize("kind", ["container", "exec"])


@dataclass(frozen=True)
class Endpoint:
    """A daemon, and the transport over which clients attach. Other requests use its unix socket."""

    daemon: Daemon
    transport: str
    authority: Path

    def connect(self) -> socket.socket | TlsSocket:
        if self.transport == "unix":
            sock = socket.socket(socket.AF_UNIX)
            sock.settimeout(DEADLINE_S)
            sock.connect(str(self.daemon.socket))
            return sock
        with standing_in(self.daemon.name):
            sock = socket.create_connection(("127.0.0.1", PORT), DEADLINE_S)
        return TlsSocket(sock, client_context(str(self.authority))) if self.transport == "tls" else sock

    def cli(self, *arguments: str, program: str = "") -> list[str]:
        """Return a command line of a docker CLI; by default of the usual one."""
        host = self.daemon.host if self.transport == "unix" else f"tcp://127.0.0.1:{PORT}"
        tls = ["--tlsverify", f"--tlscacert={self.authority}"] if self.transport == "tls" else []
        docker = [program or tool("docker"), "-H", host, *tls]
        return ["nsenter", f"--net=/run/netns/{self.daemon.name}", *docker, *arguments]


@contextlib.contextmanager
def running_peer(*flags: str) -> Iterator[Daemon]:
    with tempfile.TemporaryDirectory(prefix="dockerd-test-") as root, contextlib.ExitStack() as stack:
        namespace = Path(root).name
        add_namespace(namespace)
        stack.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=True)
        program = find_peer()
        flags += tuple(peer_flags(program, "overlay2", live_restore=False))
        dockerd = stack.enter_context(running_dockerd(namespace, Path(root), *flags, program=program))
        dockerd.load_busybox()
        yield dockerd


@pytest.fixture(scope="module", params=ENGINES + DOCKERDS)
def endpoint(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Endpoint]:
    program, transport = request.param.split("-")
    authority = Authority(tmp_path_factory.mktemp("certificates"))
    flags = [] if transport == "unix" else [f"--host=tcp://127.0.0.1:{PORT}"]
    if transport == "tls":
        certificate, key = authority.issue("server", "127.0.0.1")
        flags += ["--tls", "--tlsverify=false", f"--tlscert={certificate}", f"--tlskey={key}"]
    with (running_engine if program == "ishmael" else running_peer)(*flags) as daemon:
        daemon.cli("run", "-d", "--name=host", "--network=none", "busybox", "sleep", "10000")
        yield Endpoint(daemon, transport, authority.crt)
        daemon.cli("rm", "-f", *daemon.out("ps", "-aq").split())


@pytest.fixture
def engine(endpoint: Endpoint) -> Engine:
    """The daemon, for tests that kill a part of it."""
    assert isinstance(endpoint.daemon, Engine)
    return endpoint.daemon


only_engines = pytest.mark.parametrize("endpoint", ENGINES, indirect=True, scope="module")


class Process:
    """A shell script in a new container or in an exec, with a client that is attached to its input and output."""

    def __init__(self, endpoint: Endpoint, kind: str, script: str) -> None:
        self._daemon = endpoint.daemon
        self._is_started = kind == "exec"  # The request that attaches also starts it, some milliseconds later.
        command = ["sh", "-c", script]
        if kind == "exec":
            self.container = "host"
            exec_id = self._daemon.create_exec("host", *command, AttachStdin=True, AttachStdout=True)
            self._path = f"/exec/{exec_id}"
            self.client = hijack(endpoint.connect(), f"{self._path}/start", {})
        else:
            config = {"Image": "busybox", "Cmd": command, "OpenStdin": True, "StdinOnce": True, "NetworkDisabled": True}
            self.container = self._daemon.post("/containers/create", config)["Id"]
            self._path = f"/containers/{self.container}"
            self.client = hijack(endpoint.connect(), f"{self._path}/attach?stream=1&stdin=1&stdout=1")
        assert self.client.status == 101

    def start(self) -> None:
        if not self._is_started:
            self._is_started = True
            self._daemon.post(f"{self._path}/start")

    def exit_code(self) -> int:
        """Start the process if necessary, and wait for its exit."""
        self.start()

        def exited() -> tuple[int] | None:
            details = self._daemon.json(f"{self._path}/json")
            state = details.get("State", details)
            return None if state["Running"] or state["ExitCode"] is None else (state["ExitCode"],)

        return int(self._daemon.wait_for(exited)[0])


@contextlib.contextmanager
def process_in(phase: str, endpoint: Endpoint, kind: str, reading: str) -> Iterator[Process]:
    """Yield a process that runs the command `reading` and then ENDING. After its exit, it has run only ENDING."""
    script = {BEFORE: f"{reading}; {ENDING}", RUNNING: f"echo ready; {reading}; {ENDING}", AFTER: ENDING}[phase]
    process = Process(endpoint, kind, script)
    with contextlib.closing(process.client):
        if phase == RUNNING:
            process.start()
            process.client.read_until(b"ready\n")
        elif phase == AFTER:
            process.exit_code()
        yield process


def has_failed(client: HijackedClient) -> bool:
    """Read to the end, and return whether Docker's clients would see an error."""
    try:
        return SYSTEM_ERROR in client.read_streams()
    except ConnectionResetError:
        return True


def kill_copier(engine: Engine) -> None:
    os.kill(engine.supervisor_and_copier()[1], signal.SIGKILL)


@each_kind
@each_phase
def test_a_half_close_ends_the_input_and_all_output_arrives(endpoint: Endpoint, phase: str, kind: str) -> None:
    with process_in(phase, endpoint, kind, "cat") as process:
        process.client.send(b"input\n")
        process.client.close_input()
        process.start()
        assert process.client.read_streams() == {1: OUTPUT if phase == AFTER else b"input\n" + OUTPUT}
        assert process.exit_code() == 7


@each_kind
@each_phase
def test_the_input_of_a_client_that_has_closed_arrives(endpoint: Endpoint, phase: str, kind: str) -> None:
    with process_in(phase, endpoint, kind, '[ "$(cat)" = input ] && exit 7; exit 1') as process:
        process.client.send(b"input\n")
        process.client.close()
        # On a unix socket, dockerd 29 closes a container's stdin as soon as it sees the hang-up, at times too early.
        may_lose_input = not isinstance(endpoint.daemon, Engine) and (endpoint.transport, kind) == ("unix", "container")
        assert process.exit_code() in ((7, 1) if may_lose_input else (7,))


@each_kind
@each_phase
def test_unread_input_causes_no_error(endpoint: Endpoint, phase: str, kind: str) -> None:
    """The input fits into the socket. For a running process, it is more than the pipes on its way take from there."""
    with process_in(phase, endpoint, kind, "read line; sleep 0.3") as process:
        process.client.send(b"y\n" * (150_000 if phase == RUNNING else 50_000))
        assert process.exit_code() == 7
        assert process.client.read_streams() == {1: OUTPUT}


@pytest.mark.parametrize(
    "command", [("run", "--network=none", "-i", "busybox"), ("exec", "-i", "host")], ids=["run", "exec"]
)
def test_the_cli_gets_the_exit_code_in_spite_of_endless_input(endpoint: Endpoint, command: tuple[str, ...]) -> None:
    """The distribution's CLI is preferred, because a current one ignores a reset that comes after the exit code."""
    program = str(TOOLS / "docker") if (TOOLS / "docker").exists() else ""
    cli = endpoint.cli(*command, "sh", "-c", "read line; seq 5000; sleep 0.3; exit 7", program=program)
    done = subprocess.run(["sh", "-c", 'yes | "$@"', "sh", *cli], capture_output=True, timeout=COMMAND_S, check=False)
    assert (done.returncode, done.stderr) == (7, b"")
    assert done.stdout == OUTPUT


@only_engines
@pytest.mark.parametrize(("phase", "kind"), [(BEFORE, "container"), (RUNNING, "container"), (RUNNING, "exec")])
def test_a_client_fails_if_the_copier_dies(endpoint: Endpoint, engine: Engine, phase: str, kind: str) -> None:
    with process_in(phase, endpoint, kind, "cat") as process:
        engine.cli("exec", "host", "true")  # Requests are handled in order, so the copier has the client afterwards.
        kill_copier(engine)
        assert has_failed(process.client)
        if phase == RUNNING:
            assert process.exit_code() == 7, "its input has ended with its client"


@only_engines
def test_a_client_fails_if_the_copier_dies_with_output_of_an_ended_process(endpoint: Endpoint, engine: Engine) -> None:
    """The process writes until all buffers are full, so the rest of its output is in the copier."""
    process = Process(endpoint, "exec", "timeout 1 cat /dev/zero; exit 7")
    with contextlib.closing(process.client):
        assert process.exit_code() == 7
        kill_copier(engine)
        assert has_failed(process.client)


@only_engines
@pytest.mark.parametrize("death", ["copier", "stop", "kill", "stop, copier"])
def test_the_cli_succeeds_only_with_all_output(endpoint: Endpoint, engine: Engine, death: str) -> None:
    """`docker exec db dump | slow-reader`. Only a TLS connection passes through the engine, and ends with it."""
    size = 64 << 20
    command = endpoint.cli("exec", "host", "head", "-c", str(size), "/dev/zero")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as cli:
        assert cli.stdout is not None
        output = cli.stdout.read(1)
        if death != "copier":
            engine.kill() if death == "kill" else engine.stop()
            engine.start()
        if "copier" in death:
            kill_copier(engine)
        output += cli.stdout.read()
    is_cut = "copier" in death or endpoint.transport == "tls"
    assert (cli.returncode, len(output) < size) == ((1, True) if is_cut else (0, False))
    assert output.count(0) == len(output)


@only_engines
def test_unread_input_causes_no_error_after_a_restart_of_the_engine(endpoint: Endpoint, engine: Engine) -> None:
    with process_in(RUNNING, endpoint, "exec", "until rm /go 2>/dev/null; do sleep 0.05; done") as process:
        engine.restart()
        if endpoint.transport == "tls":
            assert has_failed(process.client)
        else:
            process.client.send(b"y\n" * 150_000)
        engine.cli("exec", "host", "touch", "/go")
        assert process.exit_code() == 7
        assert endpoint.transport == "tls" or process.client.read_streams() == {1: OUTPUT}


@only_engines
@pytest.mark.parametrize("restarts", [False, True])
def test_a_client_that_never_stops_sending_is_closed(endpoint: Endpoint, engine: Engine, restarts: bool) -> None:
    """It has not read the end of its stream at that time, and still finds no error there."""
    with process_in(RUNNING, endpoint, "exec", "read line") as process:
        if restarts and endpoint.transport != "tls":  # The copier then ends the connection.
            engine.restart()
        process.client.send(b"line\n")
        process.client.read_until(b"\n5000\n")
        deadline = time.monotonic() + DEADLINE_S
        with pytest.raises(ConnectionError):
            while time.monotonic() < deadline:
                process.client.send(bytes(1 << 20))
        assert process.client.read_all() == b""


@only_engines
def test_an_exec_fails_if_the_supervisor_dies(endpoint: Endpoint, engine: Engine) -> None:
    command = endpoint.cli("exec", "host", "sh", "-c", "echo ready; sleep 1000")
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as cli:
        assert cli.stdout is not None
        assert cli.stdout.readline() == b"ready\n"
        os.kill(engine.supervisor_and_copier()[0], signal.SIGKILL)
        assert cli.wait(COMMAND_S) != 0
    engine.cli("wait", "host")
    engine.cli("start", "host")
