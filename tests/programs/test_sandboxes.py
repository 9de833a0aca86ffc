"""Real engines and systemd inside containers with `--privileged` and `userns=auto`."""

import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from engine.aggregates.values.container import capabilities
from scripts.package import interpreter
from tests.e2e.conftest import clear
from tests.sampling import only_in_trial
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Daemon, Engine, add_namespace, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.network.internet import EVIL, engine_with_internet
from tests.support.security.dind import BUILD_S, CACHE, base_image, build_image, job, wait_for_service
from tests.support.security.egress import why
from tests.support.security.inner_engines import DOCKERD, PACKAGES
from tests.support.security.own_ids import BASE
from tests.support.security.sandboxes import IS_V2, MEMORY, MEMORY_MAX, SANDBOX, cgroups_of
from tests.support.security.user_namespaces import copy_of_etc
from tests.support.servers.dockerd import running_dockerd, version_of
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, only_in_trial("sandboxes")]
COMMAND_S = 300
ENGINES = {
    "dockerd": ("-v", "/var/lib/docker", "engines", "sh", "-c", DOCKERD),
    "ishmael": ("ishmael:dind", "dockerd"),
    "podman": ("-v", "/var/lib/containers", "engines", "sh", "-c", "ln -sf podman /usr/bin/docker; exec sleep 1d"),
}
FIRST_OUTPUT = f"""
({DOCKERD}) > /dockerd.log 2>&1 &
timeout 120 sh -c 'until [ -S /run/docker.sock ]; do sleep 0.02; done'
docker load -qi /busybox.tar > /dev/null && docker run busybox echo first || cat /dockerd.log
"""
ROUNDS = 5
COMPOSE_FILE = """
services:
  web: {image: busybox, command: httpd -f -h /etc, init: false, stop_grace_period: 0s}
  client: {image: busybox, command: "sh -c 'until wget -qO- http://web/group; do sleep 1; done'", depends_on: [web]}
"""
TESTCONTAINERS = """
import urllib.request
from testcontainers.core.container import DockerContainer
with DockerContainer("busybox").with_command("httpd -f -h /etc").with_exposed_ports(80) as web:
    web.exec(["sh", "-c", "echo served > /etc/page; timeout 60 sh -c 'until wget 127.0.0.1/page; do :; done'"])
    print(urllib.request.urlopen(f"http://localhost:{web.get_exposed_port(80)}/page").read().decode())
"""


@pytest.fixture(scope="module")
def etc(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return copy_of_etc(tmp_path_factory.mktemp("ids") / "etc")


@pytest.fixture(scope="module")
def host(etc: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with engine_with_internet(config_flag(tmp_path_factory.mktemp("config")), etc=etc) as internet:
        engine = internet.engine
        install_cli_plugins(engine)
        build_image(engine, tmp_path_factory.mktemp("dist"), "ishmael:dind")
        engine.cli("tag", "ishmael:dind", "dind")
        engine.cli("import", str(base_image("engines", PACKAGES)), "engines", timeout_s=BUILD_S)
        yield engine


@pytest.fixture
def engine(host: Engine, etc: Path) -> Iterator[Engine]:
    for name in ("subuid", "subgid"):
        (etc / name).write_text(f"ishmael:{BASE}:{1 << 20}\n")
    yield host
    containers = [row["Id"] for row in host.json("/containers/json?all=1")]
    clear(host)
    host.wait_for(lambda: not any(map(cgroups_of, containers)))
    assert "Traceback" not in host.log.read_text()


def inside(engine: Engine, script: str, text: str = "") -> str:
    done = engine.cli("exec", "-i", "job", "sh", "-ec", script, data=text, check=False, timeout_s=COMMAND_S)
    assert not done.returncode, (done.stdout, done.stderr, engine.cli("logs", "--tail=20", "job"))
    return done.stdout.strip()


def start(engine: Engine, *arguments: str) -> None:
    """Start the sandbox `job`, and give its engine busybox."""
    options = ("--security-opt=egress=example.com:80", "--memory=1g", "--pids-limit=1000")
    files = ("-v", f"{engine.root}/busybox.tar:/busybox.tar:ro")
    engine.cli("run", "-d", "--name=job", *SANDBOX, *options, *files, *arguments)
    inside(engine, "timeout 120 sh -c 'until docker info; do sleep 0.1; done' > /dev/null 2>&1")
    inside(engine, "docker load -qi /busybox.tar")


@pytest.mark.parametrize("inner", ENGINES)
def test_an_engine_runs_and_builds_under_the_list(engine: Engine, inner: str) -> None:
    """On overlays, with limits and ports. It also prints the time to the first output, and the memory."""
    began = time.monotonic()
    start(engine, *ENGINES[inner])
    assert inside(engine, "docker run --rm busybox grep ' / ' /proc/mounts").split()[2] == "overlay"
    elapsed_s = time.monotonic() - began
    memory = engine.json("/containers/job/stats?stream=0&one-shot=1")["memory_stats"]["stats"]
    print(f"\n{inner}: {elapsed_s:.1f} s, {memory['anon' if IS_V2 else 'total_rss'] >> 20} MiB of anonymous memory")

    inside(engine, "docker network create own")
    attempts = f"for host in example.com example.org {EVIL}; do wget -qO- http://$host/ 2>&1; done; true"
    for options in ("", "--network=own", "--privileged --network=host"):
        allowed, name, address = inside(engine, f"docker run --rm {options} busybox sh -c '{attempts}'").splitlines()
        assert (allowed, "bad address" in name, "refused" in address) == ("hello", True, True), options
    dockerfile = "FROM busybox\nRUN wget -O /etc/page http://example.com/"
    inside(engine, "mkdir /context; cat > /context/Dockerfile; docker build -t site /context", dockerfile)
    inside(engine, "docker run -d --name web -m 64m -p 8080:80 site httpd -f -h /etc")
    assert inside(engine, f"docker exec web cat {MEMORY}/{MEMORY_MAX}") == str(64 << 20)
    fetch = "timeout 60 sh -c 'until docker run --rm --network=host busybox wget -qO- 127.0.0.1:8080/page; do :; done'"
    assert inside(engine, fetch) == "hello"
    inside(engine, "docker pause web")
    engine.cli("stop", "-t", "1", "job")
    assert f"{EVIL}:80" in why(engine, "job")


@pytest.mark.parametrize(
    ("inner", "python", "version"),
    [("dockerd", "python3.13", "3.13"), ("ishmael", "/usr/lib/ishmael/current/bin/python", interpreter.VERSION)],
    ids=["dockerd", "ishmael"],
)
def test_compose_and_testcontainers(engine: Engine, inner: str, python: str, version: str) -> None:
    library = CACHE / f"testcontainers-{version}"
    if not library.exists():
        for_image = (f"--python-version={version}", "--only-binary=:all:", f"--target={library}")
        subprocess.run([sys.executable, "-m", "pip", "install", "-q", *for_image, "testcontainers"], check=True)
    start(engine, *ENGINES[inner])
    assert "root:" in inside(engine, "docker compose -p test -f - run --rm -T client", COMPOSE_FILE)
    engine.cli("cp", str(library), "job:/library")
    variables = "PYTHONPATH=/library TESTCONTAINERS_RYUK_DISABLED=true TESTCONTAINERS_CONNECTION_MODE=docker_host"
    assert inside(engine, f"{variables} {python}", TESTCONTAINERS) == "served"


@pytest.mark.parametrize("inner", ["dockerd", "ishmael"])
def test_the_container_driver_of_buildx(engine: Engine, inner: str) -> None:
    programs = [shutil.which(name) for name in ("buildkitd", "buildctl", "busybox")]
    if not all(programs):
        pytest.skip("no buildkitd and buildctl on PATH")
    start(engine, *ENGINES[inner])
    inside(engine, "mkdir -p /image/bin /context")
    for program in (*programs, tool("runc")):
        engine.cli("cp", "-L", str(program), "job:/image/bin")
    for library in re.findall(r"/\S+", subprocess.check_output(["ldd", tool("runc")], text=True)):
        inside(engine, f"mkdir -p /image{os.path.dirname(library)}")
        engine.cli("cp", "-L", library, f"job:/image{library}")
    image = 'FROM busybox\nCOPY . /\nVOLUME /var/lib/buildkit\nENTRYPOINT ["buildkitd"]'
    inside(engine, "mv /image/bin/busybox /context; docker build -t buildkit -f - /image", image)
    inside(engine, "docker buildx create --use --driver=docker-container --driver-opt=image=buildkit")
    dockerfile = 'FROM scratch\nCOPY busybox /\nRUN ["/busybox", "wget", "-O", "/page", "http://example.com/"]'
    assert inside(engine, "docker buildx build -o /out -f - /context >&2; cat /out/page", dockerfile) == "hello"


def test_systemd_boots_runs_dockerd_and_shuts_down(engine: Engine) -> None:
    """With units that have limits and mounts of their own."""
    start(engine, "-v", "/var/lib/docker", "--env=container=docker", "--stop-signal=RTMIN+3", "engines", "/sbin/init")
    failed = inside(engine, "systemctl is-system-running --wait >&2 || systemctl --failed --plain --no-legend")
    for_the_host = ("sys-kernel-", "systemd-modules-load.")
    assert [unit for unit in failed.splitlines() if not unit.startswith(for_the_host)] == []
    assert inside(engine, "systemd-run -qP -p PrivateTmp=yes -p ProtectSystem=strict -p TasksMax=9 echo unit") == "unit"
    assert inside(engine, "docker run --rm busybox wget -qO- http://example.com/") == "hello"
    engine.cli("stop", "-t", "100", "job", timeout_s=COMMAND_S)
    assert engine.json("/containers/job/json")["State"]["ExitCode"] != 137


def time_first_output(daemon: Daemon, *options: str) -> float:
    """Return the seconds from `docker run` until a container of the dockerd inside has printed."""
    command = [tool("docker"), "run", "--rm", *options, "-v", "/var/lib/docker", "engines", "sh", "-c", FIRST_OUTPUT]
    began = time.monotonic()
    with subprocess.Popen(command, env=daemon.environment, stdout=subprocess.PIPE, text=True) as client:
        assert client.stdout is not None
        line = client.stdout.readline()
        elapsed_s = time.monotonic() - began
        assert line + client.stdout.read() == "first\n"
    return elapsed_s


def runtime_flags(folder: Path) -> list[str]:
    """Return flags for dockerd 20, which cannot start a privileged container if the machine lacks a capability."""
    held = int(Path("/proc/self/status").read_text().partition("CapBnd:")[2].split()[0], 16)
    edits = [f's/,"{name}"//g' for number, name in enumerate(capabilities.ALL) if not held >> number & 1]
    if not edits:
        return []
    runtime = folder / "runtime"
    edit = f"""case "$*" in *" create "*) sed -i '{";".join(edits)}' config.json; esac"""
    runtime.write_text(f'#!/bin/sh\n{edit}\nexec runc "$@"\n')
    runtime.chmod(0o755)
    return [f"--add-runtime=fewer={runtime}", "--default-runtime=fewer"]


def test_the_time_to_the_first_output_beside_dockerd(tmp_path: Path) -> None:
    """Prints the times of a sandbox, and of a privileged container on dockerd. The first round only warms caches."""
    ids = f"ishmael:{BASE}:{1 << 20}\n"
    with running_engine(etc=copy_of_etc(tmp_path / "etc", subuid=ids, subgid=ids)) as engine, ExitStack() as stack:
        add_namespace(namespace := f"{engine.name}-peer")
        stack.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=True)
        peer = running_dockerd(namespace, engine.root / "peer", *runtime_flags(tmp_path), has_network=True)
        dockerd = stack.enter_context(peer)
        for daemon in (engine, dockerd):
            daemon.cli("import", str(base_image("engines", PACKAGES)), "engines", timeout_s=BUILD_S)
        files = ("-v", f"{engine.root}/busybox.tar:/busybox.tar:ro")
        rounds = [
            (time_first_output(engine, *SANDBOX, *files), time_first_output(dockerd, "--privileged", *files))
            for _ in range(1 + ROUNDS)
        ]
    own, theirs = zip(*rounds[1:], strict=True)
    for name, times in (("a sandbox", own), (f"privileged on dockerd {version_of(dockerd.program)}", theirs)):
        print(f"\n{name}: {', '.join(f'{time_s:.2f}' for time_s in times)} s")
    print(f"ratio of the medians: {statistics.median(own) / statistics.median(theirs):.2f}")


def test_an_unchanged_job_of_gitlab(engine: Engine, tmp_path: Path) -> None:
    """This is the last test, because it changes the engine's default."""
    with Guide("guides/sandboxes.md", tmp_path, follows=lambda section: section == "Configure the host") as guide:
        guide.run(engine)
    engine.cli("network", "create", "job")
    engine.cli("run", "-d", "--privileged", "--name=docker", "--network=job", "-v", "certs:/certs/client", "dind")
    wait_for_service(engine)
    script = "docker load -qi /busybox.tar >&2; docker run --privileged busybox cat /proc/self/uid_map"
    done = job(engine, script, "--privileged")
    assert int(done.stdout.split()[1]) >= BASE, done.stderr
