"""Runs on an isolated host: starts a daemon, reads one case from each line of its input, and prints the outcome."""

import contextlib
import ipaddress
import json
import os
import re
import shutil
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec

from tests.corpus import taming
from tests.corpus.bake import TamedBake
from tests.corpus.cases import Case, Kind, parse_compose, parse_run_line
from tests.corpus.dockerfiles import TamedDockerfile, make_context
from tests.corpus.looking import BUILT_IN, REST_S, containers, look
from tests.corpus.stand_ins import image_for, load_stand_ins
from tests.corpus.taming import PROJECT, Needs
from tests.support.builds.results import saved_image, steps_that_ran
from tests.support.engine import Daemon
from tests.support.servers.device_host import HOOK, PROGRAMS, VIDEO_GROUP, WRAPPER, ZERO, DeviceHost
from tests.support.servers.registry import tool
from tests.twin.twins import plain

COMMAND_S = 120
MACHINE = ("/usr/bin", __file__, "/sys/kernel", "/proc/sys/kernel", "/proc/sys/vm")
"""Samples of what must be read-only."""


class Setup(msgspec.Struct, frozen=True):
    """What a worker gets as its argument.

    Attributes:
        daemon: The command line of the daemon, without its roots and socket.
        source: The folder in which it runs.
        clients: The paths of `docker`, `docker-compose` and `docker-buildx`.
        files: The folder of the cases.
    """

    daemon: list[str]
    source: str
    clients: dict[str, str]
    files: str


class Outcome(msgspec.Struct):
    """What a case did with one daemon.

    Attributes:
        seen: The observations, by `<step>, <subject>: <topic>`.
        error: The message of the first command that failed. It is not compared, because Compose's depends on timing.
        is_valid: False if the client refused the case without asking the daemon.
        chosen: The subnets that this case has asked for.
        chosen_earlier: Those that the earlier cases of the daemon have asked for.
    """

    seen: dict[str, Any] = {}
    error: str = ""
    is_valid: bool = True
    left_out: set[str] = set()
    chosen: set[str] = set()
    chosen_earlier: set[str] = set()


class HostDaemon(Daemon):
    """The daemon of this host. Both kinds have the same paths."""

    def __init__(self, setup: Setup) -> None:
        self.setup = setup
        self.root = Path("/var/lib/daemon")
        self.socket = Path(taming.SOCKET)
        self.log = Path("/var/daemon.log")

    def launch(self) -> subprocess.Popen[bytes]:
        roots = [f"--data-root={self.root}/data", f"--exec-root={self.root}/exec", f"--host={self.host}"]
        command = [*self.setup.daemon, *roots, f"--add-runtime=nvidia={PROGRAMS}/nvidia-container-runtime"]
        with self.log.open("ab") as log:
            return subprocess.Popen(command, cwd=self.setup.source, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


class Worker:
    """Takes cases in turn with one daemon, so that what accumulates shows."""

    def __init__(self, setup: Setup) -> None:
        self._setup = setup
        self._host = DeviceHost(os.getpid())
        self._daemon = HostDaemon(setup)
        self._outcome = Outcome()
        shutil.copy(tool("runc"), PROGRAMS)
        self._host.install("nvidia-container-runtime-hook", HOOK)
        self._host.install("nvidia-container-runtime", WRAPPER)
        Path(taming.PROFILE).write_text('{"defaultAction": "SCMP_ACT_ALLOW"}')
        self._daemon.start()
        load_stand_ins(self._daemon)

    def run(self, case: Case) -> Outcome:
        self._outcome = outcome = Outcome(chosen_earlier=self._outcome.chosen_earlier | self._outcome.chosen)
        for folder in (PROJECT, taming.REDIRECTED):
            shutil.rmtree(folder, ignore_errors=True)
        os.mkdir(PROJECT)
        self._host.reset_devices()
        runners = {
            Kind.COMPOSE: self._compose,
            Kind.RUN: self._run_line,
            Kind.DOCKERFILE: self._dockerfile,
            Kind.BAKE: self._bake,
        }
        try:
            runners[case.kind](case)
        finally:
            with contextlib.suppress(AssertionError):  # What cannot be removed shows in the next case.
                self._daemon.wait_for(self._remove_objects, REST_S)
        outcome.seen = plain(outcome.seen, self._daemon)
        return outcome

    def _compose(self, case: Case) -> None:
        model = self._resolve(case)
        if model is None:
            self._outcome.is_valid = False
            return
        needs = taming.tame_project(model)
        Path(PROJECT, "compose.yaml").write_text(json.dumps(model))
        for subnet in re.findall(r'"subnet": "([^"]+)"', json.dumps(model)):
            with contextlib.suppress(ValueError):  # The daemons refuse it too.
                self._outcome.chosen.add(str(ipaddress.ip_network(subnet, strict=False)))
        files = self._provide(needs)
        if self._step("up", "docker-compose", "up", "--detach"):
            self._note("up", look(self._daemon))
            before = self._starts()
            self._step("second up", "docker-compose", "up", "--detach")
            self._note("second up", {"all: corpus.started": sorted(name for name, _ in self._starts() - before)})
            groups = _restart_groups(model["services"])
            if all(self._step("restart", "docker-compose", "restart", "--no-deps", *group) for group in groups):
                self._note("restart", look(self._daemon))
            self._step("down", "docker-compose", "down", "--volumes")
            self._note_remains(files)

    def _resolve(self, case: Case) -> dict[str, Any] | None:
        """Let Compose read the file as its user's installation would, with invented values for what that provides."""
        folder = Path(self._setup.files, case.path).parent
        document = parse_compose(case.text)
        assert document is not None
        taming.complete(document)
        given = (folder / ".env").read_text(errors="replace") if (folder / ".env").is_file() else ""
        names = set(re.findall(r"(?<!\$)\$\{?([A-Za-z_]\w*)\b(?!:?-)", case.text)) - set(
            re.findall(r"(?m)^(\w+)=.", given)
        )
        invented = "".join(f"{name}={taming.invented_value(name)}\n" for name in sorted(names))
        Path("/tmp/variables").write_text(f"{invented}{given}\n{invented}")
        Path("/tmp/compose.yaml").write_text(json.dumps(document, default=str))
        options = ["--file=/tmp/compose.yaml", "--env-file=/tmp/variables", f"--project-directory={folder}"]
        done = self._client("docker-compose", *options, f"--project-name={case.name}", "config", "--format=json")
        return None if done.returncode else dict(json.loads(done.stdout))

    def _run_line(self, case: Case) -> None:
        line = parse_run_line(case.text)
        assert line is not None
        arguments, needs = taming.tame_run_line(line)
        files = self._provide(needs)
        if not self._step("run", "docker", "run", *arguments):
            self._outcome.is_valid = "Error response from daemon" in self._outcome.error
            return
        self._note("run", look(self._daemon))
        (name,) = containers(self._daemon).keys() - needs.containers
        if self._step("restart", "docker", "restart", name):
            self._note("restart", look(self._daemon))
        self._step("rm", "docker", "rm", "--force", "--volumes", name)
        self._note_remains(files)

    def _dockerfile(self, case: Case) -> None:
        dockerfile = TamedDockerfile(case.text)
        context = Path(PROJECT, case.name)
        folders = [Path(self._setup.files, folder) for folder in Path(case.path).parents[:-1]]
        make_context(folders, dockerfile.sources, context)
        Path(PROJECT, "Dockerfile").write_text(dockerfile.text())
        command = ["build", "--progress=rawjson", "--network=none", "--tag=built", "--file=Dockerfile", str(context)]
        self._build(command, {"it": "built"}, [context / source for source in dockerfile.sources])

    def _bake(self, case: Case) -> None:
        path = Path(self._setup.files, case.path)
        bake = TamedBake(self._targets(case), path.parent, Path(self._setup.files, case.repository))
        if not bake.dockerfiles:
            self._outcome.is_valid = False
            return
        self._build(["bake", "--progress=rawjson"], bake.images(), bake.write(Path(PROJECT)))

    def _targets(self, case: Case) -> dict[str, dict[str, Any]]:
        """Let buildx evaluate a bake file. Return the definitions of its default targets, and then of the others."""
        copy = Path("/tmp", Path(case.path).name)
        copy.write_text(case.text.replace("timestamp()", 'lower("2020-01-01T00:00:00Z")'))
        listed = self._client("docker-buildx", "bake", f"--file={copy}", "--list=type=targets,format=json")
        names = [] if listed.returncode else [entry["name"] for entry in json.loads(listed.stdout) or ()]
        targets = {}
        for chosen in (["default"], names):
            printed = self._client("docker-buildx", "bake", f"--file={copy}", "--print", "--", *chosen)
            targets |= {} if printed.returncode else json.loads(printed.stdout)["target"]
        if targets:
            self._outcome.error = ""  # A file need not have default targets.
        return targets

    def _build(self, command: list[str], images: dict[str, str], sources: list[Path]) -> None:
        """Build, and build again after a change of the last file among the sources.

        Args:
            command: The arguments of buildx.
            images: The names of the images that it makes, by subject.
            sources: The paths that the Dockerfiles name.
        """

        def saved_images() -> dict[str, Any]:
            return {f"{subject}: build.image": saved_image(self._daemon, name) for subject, name in images.items()}

        if not self._step("build", "docker-buildx", *command):
            return
        self._note("build", saved_images())
        for path in [path for path in sources if path.is_file() and not path.is_symlink()][-1:]:
            path.write_bytes(path.read_bytes() + b"\n")
        done = self._client("docker-buildx", *command)
        ran = {"status": done.returncode, "ran": sorted(steps_that_ran(done.stderr))}
        self._note("second build", {"it: build": ran} | saved_images())
        for name in images.values():
            self._daemon.request("DELETE", f"/images/{name}")

    def _provide(self, needs: Needs) -> dict[str, dict[str, object]]:
        """Create what a case expects to exist. Return the files of the host."""
        self._outcome.left_out = needs.left_out
        for path, kind in sorted(needs.paths.items()):
            with contextlib.suppress(FileExistsError, NotADirectoryError):
                _create(Path(path), kind)
        for name, subnet in sorted(needs.networks.items()):
            self._outcome.chosen |= {subnet} - {""}
            addresses = {"Config": [{"Subnet": subnet}] if subnet else []}
            self._daemon.request("POST", "/networks/create", {"Name": name, "IPAM": addresses})
        for name in sorted(needs.volumes):
            self._daemon.request("POST", "/volumes/create", {"Name": name})
        for name in sorted(needs.containers):
            self._client("docker", "run", "--detach", f"--name={name}", "--ipc=shareable", image_for("other"))
        return self._host.files()

    def _client(self, program: str, *arguments: str, folder: str = PROJECT) -> subprocess.CompletedProcess[str]:
        command = [self._setup.clients[program], *arguments]
        options: dict[str, Any] = {"cwd": folder, "stdin": subprocess.DEVNULL, "errors": "replace"}
        try:
            done = subprocess.run(command, capture_output=True, timeout=COMMAND_S, check=False, **options)
        except subprocess.TimeoutExpired:
            done = subprocess.CompletedProcess(command, 124, "", "did not return")
        if done.returncode and not self._outcome.error:
            self._outcome.error = done.stderr[-600:].strip()
        return done

    def _step(self, step: str, program: str, *arguments: str) -> bool:
        """Run a client, and note its exit code and warnings. Return whether it succeeded."""
        done = self._client(program, *arguments)
        self._note(step, {"it: corpus.exit code": done.returncode})
        if not done.returncode and program != "docker-buildx":
            lines = re.sub(r'time="[^"]*"', "", done.stderr).splitlines()
            self._note(
                step, {"it: corpus.warnings": sorted({line.strip() for line in lines if "warn" in line.lower()})}
            )
        return not done.returncode

    def _note(self, step: str, observations: dict[str, Any]) -> None:
        self._outcome.seen |= {f"{step}, {key}": value for key, value in observations.items()}

    def _starts(self) -> set[tuple[str, str]]:
        return {(name, container["State"]["StartedAt"]) for name, container in containers(self._daemon).items()}

    def _note_remains(self, before: dict[str, dict[str, object]]) -> None:
        """Note the objects that are left, and the files of the host that have changed."""
        after = self._host.files()
        changed = {
            path: "{mode} {owner} {device}".format(**after[path]) if path in after else "removed"
            for path in before.keys() | after.keys()
            if before.get(path) != after.get(path)
        }
        remains = {
            "files": changed,
            "containers": list(containers(self._daemon)),
            "networks": sorted(network["Name"] for network in self._daemon.json("/networks")),
            "volumes": sorted(plain([v["Name"] for v in self._daemon.json("/volumes")["Volumes"] or ()], self._daemon)),
            "mounts": sorted(re.findall(r"(?m)^\S+ (/(?:srv|dev)/\S+)", Path("/proc/mounts").read_text())),
        }
        self._note("afterwards", {"host: corpus.host": remains})

    def _remove_objects(self) -> bool:
        """Return whether none was left. After a failure of Compose, the daemon may still work on its requests."""
        paths = [
            *(f"/containers/{row['Id']}?force=1&v=1" for row in self._daemon.json("/containers/json?all=1")),
            *(f"/networks/{row['Id']}" for row in self._daemon.json("/networks") if row["Name"] not in BUILT_IN),
            *(f"/volumes/{row['Name']}" for row in self._daemon.json("/volumes")["Volumes"] or ()),
        ]
        for path in paths:
            self._daemon.request("DELETE", path)
        return not paths


def _restart_groups(services: dict[str, Any]) -> list[list[str]]:
    """Return the services in groups, so that the result of their restarts does not depend on timing.

    Compose restarts all services at once. One that joins another's network then fails now and then. So does one with a
    fixed address, because dockerd can give that address to a neighbour while the service is stopped.
    """
    joining = [name for name, service in services.items() if ":" in service.get("network_mode", "")]
    fixed = [name for name, service in services.items() if _has_fixed_address(service)]
    others = [name for name in services if name not in (*joining, *fixed)]
    return [group for group in (others, fixed, joining) if group]


def _has_fixed_address(service: dict[str, Any]) -> bool:
    endpoints = service.get("networks", {}).values()
    return any(endpoint and endpoint.keys() & {"ipv4_address", "ipv6_address"} for endpoint in endpoints)


def _create(path: Path, kind: str) -> None:
    if os.path.lexists(path):
        return
    path.parent.mkdir(parents=True, exist_ok=True)
    if kind == "file":
        path.write_text(taming.PLACEHOLDER)
    elif kind == "link to a device":
        path.symlink_to(os.path.relpath("/dev/ttyUSB0", path.parent))
    elif kind == "device":
        os.mknod(path, stat.S_IFCHR, ZERO)
        os.chown(path, 0, VIDEO_GROUP)
        path.chmod(0o660)
    else:
        path.mkdir()
        if kind == "folder of devices" and not path.is_relative_to("/dev/shm"):
            _create(path / "node0", "device")


def serve(worker_type: type[Worker]) -> None:
    writable = [path for path in MACHINE if not os.statvfs(path).f_flag & os.ST_RDONLY]
    if writable:
        sys.exit(f"this is not an isolated host: {', '.join(writable)} can be written")
    setup = msgspec.json.decode(sys.argv[1], type=Setup)
    # A client that cannot start here would fail alike with both daemons, which counts as no difference.
    for client in setup.clients.values():
        subprocess.run([client, "--help"], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)
    worker = worker_type(setup)
    for line in sys.stdin.buffer:
        outcome = worker.run(msgspec.json.decode(line, type=Case))
        sys.stdout.buffer.write(msgspec.json.encode(outcome) + b"\n")
        sys.stdout.buffer.flush()


if __name__ == "__main__":
    serve(Worker)
