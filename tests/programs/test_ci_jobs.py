"""docs/guides/sandboxes.md, and many jobs by its script. Debian's dockerd stands in for docker:dind."""

import itertools
import os
import secrets
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from engine.drivers.linux import libc
from tests.sampling import only_in_trial, sample_size
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine
from tests.support.guides import Guide, config_flag
from tests.support.network.internet import EVIL, PUBLIC, Internet, engine_with_internet
from tests.support.network.neighbour_host import HOST_ADDRESS
from tests.support.security.dind import BUILD_S, base_image
from tests.support.security.inner_engines import DOCKERD, PACKAGES
from tests.support.security.own_ids import BASE
from tests.support.security.user_namespaces import copy_of_etc
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, only_in_trial("sandboxes")]
STAND_IN = """
FROM engines
COPY --chmod=755 dockerd-entrypoint.sh /usr/local/bin/
VOLUME /var/lib/docker
ENTRYPOINT ["dockerd-entrypoint.sh"]
"""
JOB = {
    "Dockerfile": "FROM busybox\nCOPY token /www/\nRUN wget -O /www/page http://example.com/\n",
    "compose.yaml": """
services:
  web: {build: ., command: httpd -f -h /www, volumes: ["data:/data"]}
  client:
    image: busybox
    command: sh -c 'until wget -qO- http://web/page http://web/token; do sleep 1; done'
    depends_on: [web]
volumes: {data: }
""",
    "ci.sh": """
docker images -a --format '{{.Repository}}'; docker ps -aq; docker volume ls -q
docker network ls -qf type=custom; docker buildx du | grep '^Total' | tr -d '\\t'
grep -rls 'token-of-[0-9]' /var/lib/docker /root /tmp /job || true
echo "$CI_TOKEN" | tee token /root/token /tmp/token > /proc/1/fd/1
docker compose build >&2
docker compose run -T client
docker tag job-web busybox
""",
}
"""It prints what it finds of other jobs, leaves its project running and its token everywhere, and replaces busybox."""
HOSTILE_JOB = f"""
for address in {PUBLIC} {EVIL} {HOST_ADDRESS}; do
    docker run --rm --privileged --network host busybox wget -qO- $address || echo refused
done
yes $(seq 20) | head -c 30000000 > /proc/1/fd/1
exec python3.13 -uc '
import ctypes, resource, time
resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
libc = ctypes.CDLL(None)
for create in (libc.inotify_init, lambda: libc.posix_openpt(2)):
    print("unbounded" if all(create() >= 0 for _ in range(2000)) else "bounded")
time.sleep(3600)'
"""
LOG_FILES = ("events.db*", "keys.db*", "views*.db*", "archive")
"""The log, the keys of its encrypted values, and what is derived from it."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("guide")


@pytest.fixture(scope="module")
def internet(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Internet]:
    """A host on which the whole guide has been followed."""
    ids = f"ishmael:{BASE}:{1 << 20}\n"
    etc = copy_of_etc(tmp_path_factory.mktemp("ids") / "etc", subuid=ids, subgid=ids)
    with engine_with_internet(config_flag(tmp_path_factory.mktemp("config")), etc=etc) as internet:
        engine, context = internet.engine, tmp_path_factory.mktemp("context")
        install_buildx(engine)
        engine.cli("import", str(base_image("engines", PACKAGES)), "engines", timeout_s=BUILD_S)
        (context / "dockerd-entrypoint.sh").write_text(f'#!/bin/sh\n[ "$1" != dockerd ] || shift{DOCKERD}')
        engine.cli("build", "-t", "docker:dind", "-f", "-", str(context), data=STAND_IN, timeout_s=BUILD_S)
        with Guide("guides/sandboxes.md", folder) as guide:
            guide.run(engine, "Start a sandbox")
            guide.run(engine)
        yield internet
        assert "Traceback" not in engine.log.read_text()


def run_job(engine: Engine, folder: Path, number: int) -> str:
    """Run JOB with the guide's script, check that it has seen only the base image, and return its token."""
    token = f"token-of-{number}-{secrets.token_hex(8)}"
    path = f"{Path(tool('docker')).parent}:{engine.environment['PATH']}"
    done = subprocess.run(
        ["sh", "run-job", f"ci-{number}", "project"], cwd=folder, capture_output=True, text=True, timeout=BUILD_S,
        env={**engine.environment, "PATH": path, "CI_TOKEN": token}, stdin=subprocess.DEVNULL, check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout.split()) == (0, ["busybox", "Total:0B", "hello", token]), done.stderr
    return token


def start_hostile_job(engine: Engine, folder: Path, name: str, commands: str) -> subprocess.Popen[str]:
    """Start the guide's script with `egress=public`, and with limits that a test can reach."""
    script = (folder / "run-job").read_text()
    script = script.replace("=example.com:80", "=public").replace("=1h", "=90s").replace("=20g", "=200m")
    (folder / name).mkdir()
    (folder / name / "ci.sh").write_text(commands)
    environment = {**engine.environment, "PATH": f"{Path(tool('docker')).parent}:{engine.environment['PATH']}"}
    command = ["sh", "-c", script, "run-job", name, name]
    return subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, process_group=0)


def run_hostile_jobs(engine: Engine, folder: Path) -> None:
    """One job takes what it can and outlives its runner. Another one fills the disk."""
    with start_hostile_job(engine, folder, "greedy", HOSTILE_JOB) as runner:
        assert runner.stdout is not None
        outcomes = [line.strip() for line in itertools.islice(runner.stdout, 5)]
        os.killpg(runner.pid, signal.SIGKILL)
    assert outcomes == ["hello", "refused", "refused", "bounded", "bounded"]
    os.close(libc.inotify_init())
    engine.cli("run", "--rm", "-t", "--entrypoint=true", "docker:dind")
    details = engine.json("/containers/greedy/json")
    assert sum(path.stat().st_size for path in Path(details["LogPath"]).parent.iterdir()) < 22 << 20
    engine.cli("wait", "greedy", timeout_s=BUILD_S)
    assert "its time limit" in " ".join(engine.out("why", "greedy").split())
    engine.cli("rm", "greedy")
    engine.cli("volume", "rm", engine.out("volume", "ls", "-qf", "label=job=greedy"))
    engine.cli("network", "rm", "greedy")

    with start_hostile_job(engine, folder, "large", "head -c 300m /dev/zero > /var/lib/docker/x; sleep 3600") as runner:
        assert runner.wait(BUILD_S) != 0
    assert "--storage-opt size is" in " ".join(engine.out("why", "large").split())


def measure(engine: Engine) -> dict[Path, int]:
    """Wait until the trash is empty. Return the paths in the data root, without the log, and their sizes in bytes."""
    root = engine.data_root
    engine.wait_for(lambda: not any(root.glob("trash/*")))
    log = [path for pattern in LOG_FILES for path in root.glob(pattern)]
    paths = (path for path in root.rglob("*") if path not in log and path.parent not in log)
    return {path: 0 if path.is_dir() else path.lstat().st_size for path in paths}


def test_jobs_download_no_image_see_no_other_job_and_leave_nothing(internet: Internet, folder: Path) -> None:
    engine, project = internet.engine, folder / "project"
    project.mkdir()
    for name, text in JOB.items():
        (project / name).write_text(text)
    internet.queries.clear()
    tokens = [run_job(engine, folder, 0)]
    after_first = measure(engine)
    with ThreadPoolExecutor(2) as pool:
        hostile = pool.submit(run_hostile_jobs, engine, folder)
        tokens += pool.map(lambda number: run_job(engine, folder, number), range(1, sample_size(3)))
        hostile.result()
    at_end = measure(engine)
    print(f"\n{sum(after_first.values())} bytes after the first job, {sum(at_end.values())} after {len(tokens)}")

    assert at_end == after_first
    assert all(b"\x07example\x03com" in query for query in internet.queries)
    for number in range(len(tokens)):
        assert "blocked" not in engine.out("why", f"ci-{number}"), "it has tried to reach a registry"
    search = ["grep", "-rlF", "--devices=skip", *(f"--regexp={token}" for token in tokens), engine.data_root]
    found = subprocess.run(search, capture_output=True, text=True, check=False)
    assert (found.returncode, found.stdout) == (1, "")
    assert engine.json("/containers/json?all=1") == []
    assert engine.out("volume", "ls", "-q") == "warm"
