"""The test suite of docker-py or of python-on-whales against this engine, or against another one for comparison.

    scripts/docker_py_suite.py CHECKOUT [--host unix:///path [--network NAME]] [--junit FILE] [MODULE_OR_ARGUMENT ...]

CHECKOUT is a clone of docker/docker-py or of gabrieldemarmiesse/python-on-whales. Without --host, an engine is started
for the run, in its own network namespace. With --host, the engine at that socket is used. The images for the suite are
built from the host's static busybox and loaded under their names. A registry with the same images replaces Docker Hub
as its mirror (an engine at --host, in the named network --network, must be configured for it: MIRROR). Only the suite's
own libraries are downloaded, once, into .tools.

docker-py's suite uses the API version for which it was written (1.45), or the engine's newest if that is older. That of
python-on-whales drives the docker CLI, and its swarms need the address UPLINK. The script prints pytest's report and
one line per module: passed, failed, skipped. Its exit status is pytest's. Needs root.
"""

import argparse
import collections
import contextlib
import os
import subprocess
import sys
import tempfile
import venv
import xml.etree.ElementTree as ET
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import docker

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT))

from tests.support.engine import Engine  # noqa: E402 # the repository's root has to be on the path first
from tests.support.images import TestImage, busybox_layer, image_of, layer_of  # noqa: E402
from tests.support.network.neighbour_host import standing_in  # noqa: E402
from tests.support.servers.registry import find_plugins, running_registry, tool  # noqa: E402

CONTAINERS = (
    "api_container_test", "api_exec_test", "api_healthcheck_test", "models_containers_test", "regression_test",
)  # fmt: skip
OTHERS = (
    "api_client_test", "api_image_test", "api_network_test", "api_volume_test", "client_test", "errors_test",
    "models_images_test", "models_networks_test", "models_resources_test", "models_volumes_test",
)  # fmt: skip
SWARM = (
    "api_config_test", "api_secret_test", "api_swarm_test", "models_nodes_test", "models_swarm_test",
    "api_service_test", "models_services_test",
)  # fmt: skip
PEOPLE = b"root:x:0:0:root:/root:/bin/sh\npostgres:x:70:70::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"
GROUPS = b"root:x:0:root\nadm:x:4:root\nftp:x:21:\npostgres:x:70:\nusers:x:100:\nnogroup:x:65534:\n"
MIRROR_PORT = 5055
MIRROR = f"--registry-mirror=http://127.0.0.1:{MIRROR_PORT}"
API_VERSION = "1.45"
TEST_S = 60
UPLINK = "172.31.155.129/24"


class Suite(NamedTuple):
    """The test suite of a client.

    Attributes:
        name: Its libraries are installed in `.tools/<name>-suite`.
        requirements: What pip installs for it.
        loaded: The names under which the engine has the image of `alpine()` at the start.
        pulled: The images in the mirror.
        folder: The folder of its modules in the checkout.
        modules: Those that run by default; empty for the whole folder.
        options: Further options of pytest.
    """

    name: str
    requirements: tuple[str, ...]
    loaded: tuple[str, ...]
    pulled: tuple[str, ...]
    folder: str
    modules: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


DOCKER_PY = Suite(
    name="docker-py",
    requirements=("docker[ssh,websockets]", "pytest"),
    loaded=("alpine:3.10", "alpine:latest", "busybox:latest", "busybox:buildroot-2014.02"),
    pulled=("alpine:3.10", "alpine:latest", "busybox:latest", "hello-world:latest", "hello-world:linux"),
    folder="tests/integration",
    modules=CONTAINERS + OTHERS + SWARM,
)
PYTHON_ON_WHALES = Suite(
    name="python-on-whales",
    requirements=("pydantic", "typing_extensions", "pytest<8", "pytest-mock", "pytz"),
    loaded=("alpine:latest", "busybox:latest"),
    pulled=(
        "alpine:latest", "busybox:latest", "busybox:1", "busybox:1.26", "busybox:1.32", "hello-world:latest",
        "ubuntu:latest",
    ),
    folder="tests/python_on_whales/components",
    options=("-m", "not podman"),
)  # fmt: skip


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--host", help="use this engine instead of starting one")
    parser.add_argument("--network", help="the network namespace (ip netns) of the engine at --host")
    parser.add_argument("--junit", type=Path, help="keep the report")
    parser.add_argument("arguments", nargs="*", help="modules (api_exec_test), or anything pytest takes")
    arguments, more = parser.parse_known_args()
    suite = PYTHON_ON_WHALES if (arguments.checkout / "python_on_whales").is_dir() else DOCKER_PY
    python = install(suite)
    with (
        tempfile.TemporaryDirectory() as folder,
        engine_at(arguments.host, arguments.network) as (host, network),
        standing_in(network) if network else contextlib.nullcontext(),
        running_registry(Path(folder) / "registry", port=MIRROR_PORT) as mirror,
    ):
        for name, _, tag in (image.partition(":") for image in suite.pulled):
            mirror.push(f"library/{name}", tag, hello_world() if name == "hello-world" else alpine(f"{name}:{tag}"))
        environment = {"DOCKER_HOST": host, "DOCKER_TEST_API_VERSION": load_images(host, suite)}
        report = (arguments.junit or Path(folder) / "report.xml").resolve()
        pytest_arguments = [f"--junitxml={report}", *arguments.arguments, *more]
        status = run(suite, python, arguments.checkout, environment | cli_environment(Path(folder)), pytest_arguments)
        print_counts(report)
    return status


@contextlib.contextmanager
def engine_at(host: str | None, network: str | None) -> Iterator[tuple[str, str | None]]:
    """Yield the address and the network namespace of the given engine, or of a new one."""
    if host is not None:
        yield host, network
        return
    engine = Engine(MIRROR)
    try:
        engine.add_uplink(UPLINK)
        engine.start()
        yield engine.host, engine.name
        if "Traceback" in engine.log.read_text():
            print(engine.log.read_text()[-8000:])
    finally:
        engine.close()


def cli_environment(folder: Path) -> dict[str, str]:
    """Return the variables with which a suite finds the docker CLI and its plugins."""
    (folder / "cli-plugins").mkdir()
    for name, path in find_plugins().items():
        (folder / "cli-plugins" / name).symlink_to(path)
    return {"DOCKER_CONFIG": str(folder), "PATH": f"{Path(tool('docker')).parent}:{os.environ['PATH']}"}


def hello_world() -> TestImage:
    return image_of(busybox_layer(), Cmd=["echo", "Hello from Docker!"])


def alpine(name: str = "") -> TestImage:
    """Return a stand-in for a distribution. Each name but those of docker-py's suite gives another image."""
    marker = {} if not name or name in DOCKER_PY.loaded else {"etc/image": name.encode()}
    return image_of(
        busybox_layer(), layer_of({"etc/passwd": PEOPLE, "etc/group": GROUPS, "var/opt": None, **marker}),
        Cmd=["/bin/sh"], Env=["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],
    )  # fmt: skip


def load_images(host: str, suite: Suite) -> str:
    """Return the API version to use."""
    client = docker.DockerClient(base_url=host, version="auto", timeout=120)
    client.images.load(alpine().docker_archive(*suite.loaded))
    newest = str(client.version()["ApiVersion"])
    client.close()
    return min(newest, API_VERSION, key=lambda version: [int(part) for part in version.split(".")])


def install(suite: Suite) -> Path:
    """Return an interpreter that has the suite's libraries."""
    libraries = ROOT / ".tools" / f"{suite.name}-suite"
    python = libraries / "bin" / "python"
    if not python.exists():
        venv.create(libraries, with_pip=True)
        subprocess.run([python, "-m", "pip", "install", "--quiet", "pytest-timeout", *suite.requirements], check=True)
    return python


def run(suite: Suite, python: Path, checkout: Path, environment: dict[str, str], arguments: list[str]) -> int:
    chosen = [word for word in arguments if word.isidentifier() and (checkout / suite.folder / f"{word}.py").exists()]
    rest = [word for word in arguments if word not in chosen]
    modules = [f"{suite.folder}/{name}.py" for name in chosen or suite.modules] or [suite.folder]
    command = [str(python), "-m", "pytest", f"--timeout={TEST_S}", "-q", *suite.options, *modules, *rest]
    return subprocess.run(command, cwd=checkout, env=os.environ | environment, check=False).returncode


def print_counts(report: Path) -> None:
    counts: dict[str, collections.Counter[str]] = collections.defaultdict(collections.Counter)
    for case in ET.parse(report).iter("testcase"):  # noqa: S314 # written by our own pytest a moment ago
        module = next(part for part in case.get("classname", "").split(".")[1:] if "test" in part)
        outcome = next((child.tag for child in case if child.tag in ("failure", "error", "skipped")), "passed")
        counts[module]["failed" if outcome in ("failure", "error") else outcome] += 1
    for module, count in sorted(counts.items()):
        print(f"{module:24} {count['passed']:4} passed {count['failed']:4} failed {count['skipped']:4} skipped")


if __name__ == "__main__":
    sys.exit(main())
