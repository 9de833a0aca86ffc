"""A whole engine for tests: `ishmaeld` in its own network namespace, with the real docker CLI and docker-py.

Every engine has its own roots, socket and namespace. Tests can therefore run in parallel, and never change the host's
interfaces. `close` ends containers, supervisor and namespace, and `leaks` returns what is left.
"""

import contextlib
import http.client
import json
import os
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from pathlib import Path
from typing import Any, ClassVar

import docker
import pytest

from engine.config.daemon import DEFAULT_CONFIG_FILE
from engine.daemon import stalls
from tests.deadlines import PATIENCE
from tests.support import layouts
from tests.support.images import busybox_image, link_layer
from tests.support.leaks import container_ids, leaks
from tests.support.processes import everybody, parents
from tests.support.servers import loop_io
from tests.support.servers.fork_server import PYTHON_OPTIONS, ForkedProcess, ForkServer
from tests.support.servers.recording_runc import IS_DEFAULT_RUNTIME, RecordingRunc
from tests.support.servers.registry import tool

START_S = 120.0 * PATIENCE
COMMAND_S = 120.0 * PATIENCE
POLL_MIN_S = 0.02
POLL_MAX_S = 0.3

ROOT = Path(__file__).parents[2]


def python_of(source: Path) -> str:
    """Return the interpreter for a source tree. That of a release has its own, with the libraries of its time."""
    own = source / ".venv/bin/python"
    return str(own) if source != ROOT and own.exists() else sys.executable


def is_stall(line: str) -> bool:
    """Return whether a line of an engine's log reports work on its loop. The limit on CPU time grows with PATIENCE."""
    blocked = re.search(rf"{stalls.MESSAGE} for ([\d.]+) s", line)
    return float(blocked[1]) >= stalls.STEP_S_MAX * PATIENCE if blocked else loop_io.MESSAGE in line


class Daemon:
    """The engine or dockerd, and the clients with which tests reach it.

    Attributes:
        name: The name of its network namespace.
        root: The folder with all its files.
        enter_host: A command that enters the other namespaces of its host, if they are not those of the tests.
    """

    name: str
    root: Path
    socket: Path
    log: Path
    enter_host: Sequence[str] = ()
    process: subprocess.Popen[bytes] | ForkedProcess | None = None

    def launch(self) -> subprocess.Popen[bytes] | ForkedProcess:
        """Start a new process of the daemon."""
        raise NotImplementedError

    def start(self) -> None:
        """Start, and wait until it responds."""
        with contextlib.suppress(FileNotFoundError):
            self.socket.unlink()
        self.process = self.launch()
        deadline = time.monotonic() + START_S
        while True:
            if self.process.poll() is not None:
                raise AssertionError(f"the engine did not start:\n{self.log.read_text()[-4000:]}")
            with contextlib.suppress(OSError, http.client.HTTPException):
                if self.request("GET", "/_ping")[0] == 200:
                    return
            assert time.monotonic() < deadline, self.log.read_text()[-4000:]
            time.sleep(0.02)

    def kill(self) -> None:
        """kill -9."""
        self._end(signal.SIGKILL)

    def stop(self) -> int:
        """Send SIGTERM. Return the exit status."""
        return self._end(signal.SIGTERM)

    def _end(self, number: int) -> int:
        assert self.process is not None
        self.process.send_signal(number)
        status = self.process.wait(60 * PATIENCE)
        self.process = None
        return status

    def restart(self) -> None:
        self.stop()
        self.start()

    # -- clients -------------------------------------------------------------------------------------------------------

    @property
    def host(self) -> str:
        return f"unix://{self.socket}"

    def cli(
        self, *arguments: str, check: bool = True, data: str | None = None, timeout_s: float = COMMAND_S
    ) -> subprocess.CompletedProcess[str]:
        """Run the real docker CLI."""
        done = subprocess.run(
            [tool("docker"), *arguments], env=self.environment, input=data, capture_output=True, text=True,
            timeout=timeout_s, stdin=None if data is not None else subprocess.DEVNULL, check=False,
        )  # fmt: skip
        if check and done.returncode:
            raise AssertionError(f"docker {' '.join(arguments)}: {done.returncode}\n{done.stdout}{done.stderr}")
        return done

    def out(self, *arguments: str, **options: Any) -> str:
        """Return the CLI's output, without the last newline."""
        return self.cli(*arguments, **options).stdout.rstrip("\n")

    def touch_to_exit(self, container: str, path: str) -> None:
        """Create the file for which a container waits before it exits. That exit may kill `touch` before it ends."""
        done = self.cli("exec", "--user", "0", container, "touch", path, check=False)
        assert done.returncode in (0, 128 + signal.SIGKILL), done

    @property
    def environment(self) -> dict[str, str]:
        config = self.root / "docker-config"
        config.mkdir(exist_ok=True)
        return {**os.environ, "DOCKER_HOST": self.host, "DOCKER_CONFIG": str(config)}

    @contextlib.contextmanager
    def client(self) -> Iterator[docker.DockerClient]:
        client = docker.DockerClient(base_url=self.host, version="auto", timeout=60 * PATIENCE)
        try:
            yield client
        finally:
            client.close()

    def request(self, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, bytes]:
        """Send one raw request. Return (status, body)."""
        connection = UnixConnection(str(self.socket))
        payload = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        if payload is not None and not isinstance(body, bytes):
            headers.setdefault("Content-Type", "application/json")
        try:
            connection.request(method, path, payload, headers)
            answer = connection.getresponse()
            return answer.status, answer.read()
        finally:
            connection.close()

    @contextlib.contextmanager
    def answering(self, method: str, path: str) -> Iterator[http.client.HTTPResponse]:
        """Yield a response of which only the headers were read."""
        connection = UnixConnection(str(self.socket))
        try:
            connection.request(method, path)
            yield connection.getresponse()
        finally:
            connection.close()

    def json(self, path: str) -> Any:
        status, body = self.request("GET", path)
        assert status == 200, body
        return json.loads(body)

    def post(self, path: str, body: Any = None) -> Any:
        """Return the response of a successful POST."""
        status, answer = self.request("POST", path, body)
        assert status < 300, answer
        return json.loads(answer or "null")

    def create_exec(self, container: str, *command: str, **fields: Any) -> str:
        """Create an exec without starting it. Return its id."""
        status, body = self.request("POST", f"/containers/{container}/exec", {"Cmd": command, **fields})
        assert status == 201, body
        return str(json.loads(body)["Id"])

    def run_with_link(self, path: str, target: str, *options: str) -> subprocess.CompletedProcess[str]:
        """Run busybox after a path of its files was replaced by a link. The init layer would hide that of an image."""
        container = self.out("create", "--rm", *options, "busybox", "true")
        status, answer = self.request("PUT", f"/containers/{container}/archive?path=/", link_layer(path, target))
        assert status == 200, answer
        return self.cli("start", "--attach", container, check=False)

    def load_busybox(self) -> None:
        """Load the image `busybox:latest` with `docker load`."""
        archive = self.root / "busybox.tar"
        archive.write_bytes(_busybox_archive())
        self.cli("load", "-q", "-i", str(archive))

    def in_namespace(self, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command in the engine's network namespace."""
        return _run("nsenter", f"--net=/run/netns/{self.name}", *command, check=check)

    def add_uplink(self, address: str = "192.0.2.2/24") -> None:
        """Give the daemon's host an interface with an address, which a node of a swarm needs."""
        self.in_namespace("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "far")
        self.in_namespace("ip", "address", "add", address, "dev", "eth0")
        for end in ("eth0", "far"):
            self.in_namespace("ip", "link", "set", end, "up")

    def wait_for(self, fact: Any, timeout_s: float = 20.0) -> Any:
        """Repeat a check until its result is truthy.

        A costly check, such as one that starts a process, is repeated less often as the wait goes on. Otherwise it
        would take a whole processor from the engines that it waits for.
        """
        started_at = time.monotonic()
        while True:
            checked_at = time.monotonic()
            if value := fact():
                return value
            now = time.monotonic()
            assert now - started_at < timeout_s * PATIENCE, "it did not come true"
            time.sleep(max(POLL_MIN_S, min(5 * (now - checked_at), (now - started_at) / 4, POLL_MAX_S)))


class Engine(Daemon):
    """One engine. `start` after `kill` or `stop` is a restart with the same roots."""

    made: ClassVar[list[Engine]] = []
    """All engines of this test session. At its end, tests/conftest.py checks what each left behind."""
    module = "engine"
    """The module for `python -m`."""
    imports: tuple[str, ...] = ("tests.support.servers.warm_engine",)
    """What its fork server has imported."""
    uses_forks: ClassVar[bool] = False
    """Whether engines and `replay` come from a fork server. tests/conftest.py sets it for each test."""

    def __init__(self, *flags: str, etc: Path | None = None, owner: str = "", beside: Engine | None = None) -> None:
        """Prepare an engine, without starting it.

        Args:
            *flags: Its command line.
            etc: The folder that it sees as /etc.
            owner: `<uid>.<gid>` of its containers' root, if that is not the host's.
            beside: Another engine whose network namespace it uses.
        """
        self.name = beside.name if beside is not None else f"ishmael-{secrets.token_hex(4)}"
        self._is_guest = beside is not None
        self.root = Path(tempfile.mkdtemp(prefix="ishmael-test-"))
        self.data_root = self.root / "data" / owner
        self.exec_root = self.root / "exec" / owner
        self.covers: dict[str, Path] = {"/etc": etc} if etc is not None else {}
        """Replacements for folders or files of the host, which the engine sees from its next start on."""
        self.source = ROOT
        """The source tree that it runs from its next start on."""
        self.hostname = ""
        """The name of its host from its next start on; by default the machine's."""
        self.socket = self.root / "engine.sock"
        self.log = self.root / "engine.log"
        self.flags = flags
        self.containers: set[str] = set()
        self.failures: list[str] = []
        self.layout: layouts.Layout | None = None
        """The disks in its data root, which `close` checks and removes."""
        self.runc = RecordingRunc(self.root / "runc") if IS_DEFAULT_RUNTIME else None
        """Its default runtime, if that is not the native one."""
        self.made.append(self)
        if not self._is_guest:
            add_namespace(self.name)

    @property
    def arguments(self) -> list[str]:
        # The machine may have an installation of its own, whose settings must not apply.
        sees_machines_config = "/etc" not in self.covers and os.path.exists(DEFAULT_CONFIG_FILE)
        return [
            *(("--config-file", os.devnull) if sees_machines_config else ()),
            *((f"--add-runtime=runc={self.runc.path}", "--default-runtime=runc") if self.runc else ()),
            "-H", f"unix://{self.socket}", "--data-root", str(self.root / "data"),
            "--exec-root", str(self.root / "exec"), "--pidfile", str(self.root / "pid"),
            *(("--upgrade-observation=0",) if self.source == ROOT else ()),  # Not every release has this option.
            *self.flags,
        ]  # fmt: skip

    def launch(self) -> subprocess.Popen[bytes] | ForkedProcess:
        """Start a new process of the engine."""
        if layouts.SEED and self.layout is None and self.data_root.name == "data" and not self.data_root.exists():
            self.layout = layouts.Layout(self.data_root)
            self.layout.randomize(layouts.SEED + os.environ.get("PYTEST_CURRENT_TEST", "").partition("::")[0])
        prefix = ["nsenter", f"--net=/run/netns/{self.name}"]
        for place, cover in self.covers.items():
            covered = f'mount --bind "$0" {place} && mount --make-rshared / && exec "$@"'
            prefix = ["unshare", "-m", "--propagation", "slave", "sh", "-c", covered, str(cover), *prefix]
        if self.hostname:
            rename = 'echo "$0" > /proc/sys/kernel/hostname && exec "$@"'
            prefix = ["unshare", "--uts", "sh", "-c", rename, self.hostname, *prefix]
        prefix = [*self.enter_host, *prefix]
        with self.log.open("ab") as log:
            options: dict[str, Any] = {
                "env": self.process_environment,
                "cwd": self.source,
                "stdout": log,
                "stderr": log,
            }
            if self.uses_forks and self.source == ROOT:
                server = ForkServer.with_imports(*self.imports)
                return server.start(self.module, self.arguments, prefix=prefix, **options)
            command = [*prefix, python_of(self.source), *PYTHON_OPTIONS, "-m", self.module, *self.arguments]
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, **options)

    @property
    def process_environment(self) -> dict[str, str]:
        """Return the engine's environment."""
        return dict(os.environ)

    def forget(self) -> None:
        """Delete what `docker undo` keeps. Afterwards, the files and keys of removed objects are gone."""
        self.post("/undo/forget?all=1")

    # -- the end -------------------------------------------------------------------------------------------------------

    def replay(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run the `replay` of this engine's source tree on its log."""
        arguments = ("--log", str(self.data_root / "events.db"), *arguments)
        if self.source == ROOT:
            return run_replay(*arguments)
        return _run("env", f"--chdir={self.source}", python_of(self.source), "-m", "replay", *arguments, check=False)

    def close(self) -> None:
        """Remove every container, end engine and supervisor, delete the namespace."""
        try:
            if self.process is not None and self.process.poll() is not None:
                self.process = None  # the engine died because of a bug; another one cleans up
            if self.process is None:
                self.start()
            if (self.data_root / "cluster").exists():  # Its services would replace the containers.
                self.request("POST", "/swarm/leave?force=1")
            ids = [row["Id"] for row in self.json("/containers/json?all=1")]
            for container_id in ids:
                self.request("DELETE", f"/containers/{container_id}?force=1&v=1")
            self.stop()
        finally:
            if self.process is not None:
                self.process.kill()
                self.process.wait()
            self.end_supervisor()
            self.failures = self.supervisor_failures() + self.stalls() + (self.runc.violations() if self.runc else [])
            self.containers = container_ids(self.data_root / "events.db")
            if not self._is_guest:
                _run("ip", "netns", "delete", self.name, check=False)
            if self.layout is not None:
                self.failures += self.layout.damage()
                self.layout.close()
            shutil.rmtree(self.root, ignore_errors=True)

    def leaks(self) -> list[str]:
        """Return a sentence for each thing that is left after `close`, and for each error of the supervisor."""
        return leaks(self.name, self.root, self.containers) + self.failures

    def supervisor_failures(self) -> list[str]:
        """Return the errors that this engine's supervisors and copiers logged."""
        log = self.exec_root / "supervisor.log"
        text = log.read_text(errors="replace") if log.exists() else ""
        return [f"a supervisor failed: {text[-4000:]}"] if "Traceback" in text or "Fatal Python error" in text else []

    def stalls(self) -> list[str]:
        """Return what the engine logged about steps that blocked its event loop, or that a slow disk would block."""
        lines = self.log.read_text(errors="replace").splitlines() if self.log.exists() else []
        return [line for line in lines if is_stall(line)]

    def container_leaks(self) -> list[str]:
        """Return what removed containers still use while the engine runs."""
        return leaks("no-such-namespace", self.root, container_ids(self.data_root / "events.db"))

    def log_tails(self) -> str:
        """Return the ends of the engine's log and of its supervisor's.

        They are shown with a failure, because `close` deletes the files.
        """
        logs = [self.log, self.exec_root / "supervisor.log"]
        return "\n".join(f"{log.name}:\n{log.read_text(errors='replace')[-4000:]}" for log in logs if log.exists())

    def supervisors(self) -> list[int]:
        """Return the pids of the supervisor and of its own child processes."""
        root = str(self.exec_root).encode()
        titles = ((pid, title.split(b"\0")) for pid, title in everybody("cmdline") if root in title)
        return [
            pid for pid, arguments in titles if root in arguments and any(b"supervisor" in word for word in arguments)
        ]

    def supervisor_and_copier(self) -> tuple[int, int]:
        """Return the pids of the supervisor and its copier. A container must be running.

        Waits while there is a third process with their title, such as the helper that connects to a log server.
        """

        def find() -> tuple[int, int] | None:
            pids = self.supervisors()
            pairs = [(parent, pid) for pid, parent in parents().items() if pid in pids and parent in pids]
            return pairs[0] if len(pids) == 2 and pairs else None

        pair: tuple[int, int] = self.wait_for(find)
        return pair

    def end_supervisor(self) -> None:
        """Kill the supervisor and its own child processes.

        All of them are stopped first. A supervisor that outlives its copier by a moment would start another one.
        """
        stopped: set[int] = set()
        while running := [pid for pid in self.supervisors() if pid not in stopped]:
            _send_signal(running, signal.SIGSTOP)
            stopped.update(running)
        _send_signal(stopped, signal.SIGKILL)


def _send_signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


class UnixConnection(http.client.HTTPConnection):
    def __init__(self, path: str) -> None:
        super().__init__("localhost", timeout=COMMAND_S)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(self._path)


@cache
def _busybox_archive() -> bytes:
    return busybox_image().docker_archive("busybox:latest")


def add_namespace(name: str) -> None:
    """Create the network namespace of a host that has only loopback."""
    _run("ip", "netns", "add", name)
    _run("ip", "-n", name, "link", "set", "lo", "up")
    # Requests to an unreachable name server would wait for a timeout. With this route they fail immediately.
    _run("ip", "-n", name, "route", "add", "unreachable", "default")


def _run(*command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=check, timeout=COMMAND_S)


def run_ishmaeld(*arguments: str, prefix: Sequence[str] = ()) -> subprocess.CompletedProcess[str]:
    """Run `ishmaeld` to its end, and capture its output. `prefix` is a command that enters namespaces."""
    if Engine.uses_forks:
        return ForkServer.with_imports(*Engine.imports).run("engine", arguments, timeout_s=COMMAND_S, prefix=prefix)
    return _run(*prefix, sys.executable, "-m", "engine", *arguments, check=False)


def run_replay(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run `replay`, and capture its output."""
    if Engine.uses_forks:
        server = ForkServer.with_imports("replay.cli.main", "replay.verify.hash_chain")
        return server.run("replay", arguments, timeout_s=COMMAND_S)
    return _run(sys.executable, "-m", "replay", *arguments, check=False)


@contextlib.contextmanager
def running_engine(
    *flags: str, etc: Path | None = None, owner: str = "", enter_host: Sequence[str] = ()
) -> Iterator[Engine]:
    """Run an engine with busybox during the block. See `Engine` for the arguments."""
    if os.geteuid() != 0:
        pytest.skip("needs root")
    engine = Engine(*flags, etc=etc, owner=owner)
    engine.enter_host = enter_host
    try:
        engine.start()
        engine.load_busybox()
        yield engine
    except BaseException:
        print(engine.log_tails())
        raise
    finally:
        engine.close()
