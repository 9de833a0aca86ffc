"""Finds and runs the engines. Each keeps its defaults, except for paths and what its host does not allow."""

import contextlib
import functools
import os
import resource
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from benchmarks.comparison.client import IMAGE, TIMEOUT_S, Client
from benchmarks.comparison.disk import Disk
from benchmarks.comparison.host import BenchmarkError, Host, running_host
from tests.support.clients.cli_plugins import write_cli_plugins
from tests.support.images import busybox_image
from tests.support.servers.dockerd import peer_environment, version_of
from tests.support.servers.registry import TOOLS, find_plugins, find_tool

ROOT = Path(__file__).parents[2]
SOCKET = "api.sock"
SLOW_START_FACTOR = 2

PODMAN_CONFIG = """[containers]
log_driver = "k8s-file"
# Its default limits are higher than a process without CAP_SYS_RESOURCE may set.
default_ulimits = ["nofile={files}:{files}", "nproc={processes}:{processes}"]
[network]
network_config_dir = "{folder}/networks"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "file"
helper_binaries_dir = ["{prefix}/lib/podman", "{prefix}/libexec/podman", "{prefix}/bin"]
"""


@dataclass(frozen=True)
class Contestant:
    """An engine that can be started.

    Attributes:
        name: The heading of its column.
        configure: Writes its configuration into a folder, and returns its command line.
        checkout: The source tree, if it is Ishmael.
    """

    name: str
    configure: Callable[[Path], list[str]]
    checkout: Path | None = None


def dockerd_options(folder: Path) -> list[str]:
    (folder / "daemon.json").write_text("{}")
    return ["-H", f"unix://{folder / SOCKET}", f"--data-root={folder}/data", f"--config-file={folder}/daemon.json"]


def ishmael(name: str, checkout: Path) -> Contestant:
    command = ["env", "-C", str(checkout), f"{checkout}/.venv/bin/python", "-m", "engine"]
    return Contestant(name, lambda folder: [*command, *dockerd_options(folder)], checkout)


def dockerd(program: str | Path) -> Contestant:
    """Describe a dockerd, which prefers the containerd and runc that are beside it."""
    folder = Path(program).parent
    command = ["env", *peer_environment(folder, folder.with_name("sbin")), str(program)]
    return Contestant(f"dockerd {version_of(program)}", lambda folder: [*command, *dockerd_options(folder)])


def podman(program: str) -> Contestant:
    prefix = Path(program).resolve().parents[1]

    def configure(folder: Path) -> list[str]:
        files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        processes = resource.getrlimit(resource.RLIMIT_NPROC)[1]
        config = PODMAN_CONFIG.format(files=files, processes=processes, folder=folder, prefix=prefix)
        (folder / "containers.conf").write_text(config)
        user_config = folder / ".config/containers"
        user_config.mkdir(parents=True)
        (user_config / "registries.conf").write_text('[[registry]]\nlocation = "127.0.0.1:5000"\ninsecure = true\n')
        (user_config / "policy.json").write_text('{"default": [{"type": "insecureAcceptAnything"}]}')
        return [
            "env", *peer_environment(prefix / "bin"),
            f"HOME={folder}", f"TMPDIR={folder}", f"CONTAINERS_CONF={folder}/containers.conf",
            program, f"--root={folder}/data", "--storage-driver=overlay",
            "system", "service", "--time=0", f"unix://{folder / SOCKET}",
        ]  # fmt: skip

    return Contestant(f"podman {version_of(program)}", configure)


def find_peers() -> list[Contestant]:
    """Return the dockerd on PATH, or else the distribution's, and the podman on PATH."""
    peers = []
    if program := shutil.which("dockerd") or shutil.which("dockerd", path=TOOLS):
        peers.append(dockerd(program))
    if program := shutil.which("podman"):
        peers.append(podman(program))
    return peers


class Cli(NamedTuple):
    """A docker CLI, and the CPU time of its own start."""

    program: str
    start_ms: float


@functools.cache
def find_cli() -> Cli:
    """Return the first docker CLI that starts normally: that of the tests, the one on PATH, or the distribution's.

    The start counts in every measure of the CLI, and some builds need three times as long for it as others.
    """
    programs = (find_tool("docker"), shutil.which("docker"), shutil.which("docker", path=TOOLS))
    found = [Cli(program, min(_start_ms(program) for _ in range(5))) for program in dict.fromkeys(programs) if program]
    if not found:
        raise BenchmarkError("no docker CLI: run `make tools`")
    quickest_ms = min(cli.start_ms for cli in found)
    return next(cli for cli in found if cli.start_ms <= SLOW_START_FACTOR * quickest_ms)


def _start_ms(program: str) -> float:
    output = [(os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0)]
    _, _, usage = os.wait4(os.posix_spawn(program, [program, "--version"], {}, file_actions=output), 0)
    return 1000 * (usage.ru_utime + usage.ru_stime)


class Engine:
    """A contestant in its host."""

    def __init__(self, contestant: Contestant, host: Host) -> None:
        self.name = contestant.name
        self.checkout = contestant.checkout
        self.is_podman = self.name.startswith("podman")
        self.host = host
        self.api = Client(host.folder / SOCKET)
        self.versions: dict[str, str] = {}
        self._command = contestant.configure(host.folder)
        self._environment = self._install_clients()

    def _install_clients(self) -> dict[str, str]:
        """Give the CLI the plugins that a user of this engine has, and return the clients' environment."""
        folder = self.host.folder
        for config in ("cli", "bare-cli"):
            (folder / config / "cli-plugins").mkdir(parents=True)
            for name, path in find_plugins().items():
                (folder / config / "cli-plugins" / name).symlink_to(path)
        (folder / "bin").mkdir()
        (folder / "bin/docker").symlink_to(find_cli().program)
        if self.checkout:
            write_cli_plugins(folder / "cli", self.checkout)
            (folder / "bin/restic").symlink_to(TOOLS / "restic")
            (folder / "bin/replay").symlink_to(self.checkout / ".venv/bin/replay")
        return {
            "PATH": f"{folder}/bin:{os.environ['PATH']}",
            "DOCKER_CONFIG": f"{folder}/cli",
            "DOCKER_HOST": f"unix://{self.api.socket_path}",
            "DOCKER_BUILDKIT": str(int(not self.is_podman)),
            "COMPOSE_PROJECT_NAME": "bench",
            "IMAGE": IMAGE,
            "IN_HOST": f"nsenter --net={self.host.network_namespace}",
        }

    def start(self) -> None:
        """Start the daemon, and wait until it answers."""
        self._process = self.host.spawn(self._command)
        deadline = time.monotonic() + TIMEOUT_S
        while self._process.poll() is None and time.monotonic() < deadline:
            with contextlib.suppress(BenchmarkError):
                self.api.request("GET", "/_ping")
                return
            time.sleep(0.005)
        raise BenchmarkError(f"it did not start: {self.host.log_tail()}")

    def stop(self) -> None:
        os.kill(self.api.server_pid(), signal.SIGTERM)
        self._process.wait(TIMEOUT_S)

    def move_to_own_disk(self, size_bytes: int, contents: Path | None = None) -> Disk:
        """Start again with a new data root on a disk that nothing else uses: empty, or a copy of `contents`."""
        self.stop()
        disk = Disk(self.host, self.host.folder / "data", size_bytes, contents)
        self.start()
        self.api.follow("/images/load", busybox_archive())
        return disk

    def start_empty(self) -> None:
        """Start again with an empty data root."""
        self.stop()
        shutil.rmtree(self.host.folder / "data")
        self.start()

    def disk_mib(self) -> float:
        """Return the space that the data root takes."""
        done = subprocess.run(["du", "-sk", self.host.folder / "data"], capture_output=True, text=True, check=False)
        return int(done.stdout.split()[0]) / 1024

    def kill(self) -> None:
        os.kill(self.api.server_pid(), signal.SIGKILL)
        self._process.wait(TIMEOUT_S)

    def docker(self, *arguments: str, timeout_s: float = TIMEOUT_S) -> str:
        """Run the docker CLI, and return its output."""
        return self._run(["docker", *arguments], timeout_s)

    def shell(self, script: str) -> str:
        """Run a script in the host's folder, and return its output.

        `docker` and `replay` use this engine, `$IMAGE` is busybox, and `$IN_HOST` runs a program in the host's network.
        """
        return self._run(["sh", "-ec", script], TIMEOUT_S)

    def _run(self, command: list[str], timeout_s: float) -> str:
        done = subprocess.run(
            command, env=self._environment, cwd=self.host.folder, stdin=subprocess.DEVNULL, capture_output=True,
            text=True, timeout=timeout_s, check=False,
        )  # fmt: skip
        if done.returncode:
            raise BenchmarkError(f"{shlex.join(command)}: {done.stderr[-500:]}")
        return done.stdout.strip()


@functools.cache
def busybox_archive() -> bytes:
    return busybox_image(compress="none").docker_archive(IMAGE)


@contextlib.contextmanager
def running_engine(contestant: Contestant, parent_folder: Path) -> Iterator[Engine]:
    """Run an engine during the block, in a new host that has only the image `IMAGE`."""
    with running_host(parent_folder) as host:
        engine = Engine(contestant, host)
        engine.start()
        engine.versions = engine.api.negotiate()
        engine.api.follow("/images/load", busybox_archive())
        yield engine
