"""The real Inspect and PostgreSQL, as their guides use them.

`make trial NAME=programs PART=evaluations` installs them.
"""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from xml.etree import ElementTree

import pytest

from scripts.vm import find_mirror
from tests.crash.stack import image_archive
from tests.sampling import only_in_trial, sample_size
from tests.support.audit import settled_without_leaks
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.engine import ROOT, Daemon, Engine, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.images import layer_of
from tests.support.network.internet import engine_with_internet
from tests.support.security.user_namespaces import BASE, copy_of_etc
from tests.support.servers.registry import tool
from tests.twin.twins import running_twins

pytestmark = [pytest.mark.root, only_in_trial("programs")]
INSPECT = ROOT / ".tools/inspect/bin"
DEBIAN = ROOT / "build/evaluations/debian.tar"
RUN_S = 3000

CHECKS = """
import pytest
from inspect_ai.util._sandbox.docker.docker import DockerSandboxEnvironment as Docker
from inspect_ai.util._sandbox.self_check import *

pytestmark = pytest.mark.anyio

@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio"

@pytest.fixture(scope="module")
async def sandbox_env():
    await Docker.task_init("checks", "compose.yaml")
    sandboxes = await Docker.sample_init("checks", "compose.yaml", {})
    yield sandboxes["default"]
    await Docker.sample_cleanup("checks", "compose.yaml", sandboxes, False)
    await Docker.task_cleanup("checks", "compose.yaml", True)
"""
PLAIN = """
services:
  default: {image: "debian:stable-slim", x-local: true, command: sleep infinity, init: true, network_mode: none}
"""
MANY = """
import asyncio
from inspect_ai import Task, task
from inspect_ai.dataset import Sample
from inspect_ai.solver import solver
from task import prepare, stayed_offline

@solver
def wait_for_all(count):
    barrier = asyncio.Barrier(count)

    async def solve(state, generate):
        await barrier.wait()
        return state

    return solve

@task
def many(count):
    samples = [Sample(input=str(number)) for number in range(count)]
    return Task(samples, solver=[prepare(), wait_for_all(count)], scorer=stayed_offline(), sandbox="docker")
"""
POSTGRES = b"""FROM shop
ENV PGDATA=/var/lib/postgresql/data PGHOST=/tmp
RUN mkdir -p $PGDATA && chown nobody $PGDATA && chmod 700 $PGDATA && chmod 1777 /tmp
USER nobody
STOPSIGNAL SIGINT
CMD [ -e $PGDATA/PG_VERSION ] || initdb -U postgres -A trust; exec postgres -k /tmp
"""
"""A stand-in for the official image, which also initializes only an empty volume."""


def prepare(engine: Daemon) -> None:
    """Install Compose, and a stand-in for debian:stable-slim."""
    if not DEBIAN.exists():
        DEBIAN.parent.mkdir(parents=True, exist_ok=True)
        partial = DEBIAN.with_name("partial.tar")
        arguments = ("--variant=essential", "--include=adduser", "trixie", partial, *filter(None, [find_mirror()]))
        subprocess.run(["unshare", "--mount", "mmdebstrap", *arguments], check=True)
        partial.rename(DEBIAN)
    install_plugin(engine)
    engine.cli("import", str(DEBIAN), "debian:stable-slim", timeout_s=RUN_S)


def variables(folder: Path) -> dict[str, str]:
    """Return the environment in which Inspect finds the docker CLI, and keeps its own files in a folder."""
    return {
        "PATH": f"{INSPECT}:{Path(tool('docker')).parent}:{os.environ['PATH']}",
        "XDG_DATA_HOME": str(folder / "data"),
    }


def run(engine: Daemon, folder: Path, *command: str) -> subprocess.CompletedProcess[str]:
    environment = {**engine.environment, **variables(folder)}
    return subprocess.run(command, cwd=folder, env=environment, timeout=RUN_S, check=False, text=True)


@pytest.fixture
def host(tmp_path: Path) -> Iterator[Engine]:
    """An engine on which the guide has been followed in `tmp_path`."""
    ids = f"ishmael:{BASE}:{1 << 24}\n"
    etc = copy_of_etc(tmp_path / "etc", subuid=ids, subgid=ids)
    with engine_with_internet(config_flag(tmp_path / "config"), etc=etc) as internet:
        engine = internet.engine
        prepare(engine)
        install_cli_plugins(engine)
        # Even the mock model downloads a tokenizer, so a solver that does nothing takes its turn.
        replace = {"inspect eval": f"{INSPECT}/inspect eval", ", generate()]": ", use_tools()]"}
        with Guide("guides/evaluations.md", tmp_path, replace) as guide:
            guide.run(engine, XDG_DATA_HOME=str(tmp_path / "data"))
        yield engine


def failed_checks(engine: Daemon, folder: Path) -> set[str]:
    """Run Inspect's checks for providers of sandboxes with the folder's compose.yaml."""
    (folder / "test_checks.py").write_text(CHECKS)
    run(engine, folder, "pytest", "-q", "--tb=line", "--junitxml=checks.xml", "test_checks.py")
    cases = list(ElementTree.parse(folder / "checks.xml").iter("testcase"))
    failed = {case.attrib["name"] for case in cases if len(case)}
    assert len(cases) - len(failed) >= 40
    return failed


def test_inspects_checks_pass_as_far_as_on_dockerd(host: Engine, tmp_path: Path) -> None:
    """In a plain sandbox and in that of the guide. Some expect errors that root does not get."""
    plain = tmp_path / "plain"
    plain.mkdir()
    (plain / "compose.yaml").write_text(PLAIN)
    with running_twins() as twins:
        prepare(twins.docker)
        on_dockerd = failed_checks(twins.docker, plain)
    assert failed_checks(host, plain) <= on_dockerd
    assert failed_checks(host, tmp_path) <= on_dockerd


def test_a_hundred_samples_run_at_once_and_leave_nothing(host: Engine, tmp_path: Path) -> None:
    """Each waits until all have their sandbox."""
    count = sample_size(100)
    (tmp_path / "many.py").write_text(MANY)
    limits = (f"--max-samples={count}", f"--max-sandboxes={count}")
    output = ("--display=plain", "--log-dir=many", "--log-format=json")
    run(host, tmp_path, "inspect", "eval", "many.py", "--model=mockllm/model", "-T", f"count={count}", *limits, *output)
    (log,) = (json.loads(path.read_text()) for path in (tmp_path / "many").glob("*.json"))
    assert (log["status"], log["results"]["completed_samples"]) == ("success", count)
    assert log["results"]["scores"][0]["metrics"]["accuracy"]["value"] == 1
    traces = subprocess.check_output(["zcat", "-f", *(tmp_path / "data/inspect_ai/traces").iterdir()], text=True)
    assert "compose" in traces
    assert "Retrying" not in traces
    assert host.json("/containers/json?all=1") == []
    assert sorted(network["Name"] for network in host.json("/networks")) == ["bridge", "host", "none"]
    settled_without_leaks(host, besides="link cable0")  # the way to the internet


def test_the_guide_to_seeded_databases(tmp_path: Path) -> None:
    with running_engine() as engine:
        install_cli_plugins(engine)
        engine.post("/images/load?quiet=1", image_archive())
        answer = engine.request("POST", "/build?t=postgres:17", layer_of({"Dockerfile": POSTGRES}))[1]
        assert b"Successfully built" in answer
        with Guide("guides/test-databases.md", tmp_path) as guide:
            guide.run(engine)
        assert engine.out("volume", "ls", "-q") == "seed"
