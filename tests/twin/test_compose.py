"""Random projects and edits under the real Compose: exit codes, final states, and who reaches whom.

Each service depends on the one before it. Otherwise Compose would start them concurrently, and it would be a matter of
timing which of them run after a failure.
"""

import json
import subprocess
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import initialize

from tests.support.clients.compose import Project, install_plugin
from tests.support.engine import Daemon
from tests.twin.machine import TwinMachine, explore, step, trial
from tests.twin.twins import Twins

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("compose")]

NAMES = ("db", "app", "web")
SERVE = "echo $$PAGE > /tmp/index.html; exec httpd -f -h /tmp"
NEVER_PROBED = {"test": ["CMD", "true"], "interval": "1h"}
KINDS: dict[str, dict[str, Any]] = {
    "server": {"command": SERVE},
    "healthy": {"command": SERVE, "healthcheck": {"test": ["CMD", "true"], "interval": "300ms"}},
    "slow": {
        "command": f"sleep 0.7; touch /dev/shm/ready; {SERVE}",
        "healthcheck": {"test": ["CMD", "test", "-e", "/dev/shm/ready"], "interval": "300ms", "retries": 1000},
    },
    "unhealthy": {"command": SERVE, "healthcheck": {"test": ["CMD", "false"], "interval": "300ms", "retries": 1}},
    "job": {"command": "true"},
    "failing job": {"command": "exit 3"},
    "crashes once": {"command": "exit 4", "healthcheck": NEVER_PROBED},
    "keeps crashing": {"command": "exit 5", "healthcheck": NEVER_PROBED, "restart": "always"},
}
FETCH_EACH = 'for name; do echo "$name: $(timeout 2 wget -qO- http://$name./)"; done 2>/dev/null'


class Service(NamedTuple):
    """A service of the project.

    Attributes:
        kind: A key of `KINDS`.
        waits: It needs the service before it to be healthy or completed, and not only started.
    """

    kind: str = "server"
    waits: bool = True
    networks: tuple[str, ...] = ("front",)
    version: int = 1


SERVICES = st.builds(
    Service,
    kind=st.sampled_from(list(KINDS)),
    waits=st.booleans(),
    networks=st.sampled_from([("front",), ("back",), ("front", "back")]),
    version=st.integers(1, 3),
)
INDEXES = st.integers(0, len(NAMES) - 1)


@pytest.fixture(scope="module")
def compose(twins: Twins) -> None:
    twins.both(install_plugin)


def condition(dependency: Service) -> str:
    if dependency.kind.endswith("job"):
        return "service_completed_successfully"
    return "service_healthy" if "healthcheck" in KINDS[dependency.kind] else "service_started"


def compose_file(services: list[Service]) -> str:
    definitions = {}
    for index, service in enumerate(services):
        definition = definitions[NAMES[index]] = {
            **KINDS[service.kind],
            "image": "busybox",
            "command": ["sh", "-c", KINDS[service.kind]["command"]],
            "environment": {"PAGE": f"{NAMES[index]} {service.version}"},
            "networks": service.networks,
            "volumes": ["data:/data"],
            "stop_signal": "KILL",
        }
        if index:
            needed = condition(services[index - 1]) if service.waits else "service_started"
            definition["depends_on"] = {NAMES[index - 1]: {"condition": needed}}
    networks = {"front": {}, "back": {"internal": True}}
    return json.dumps({"services": definitions, "networks": networks, "volumes": {"data": {}}})


class ComposeMachine(TwinMachine):
    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        self._folder = tempfile.TemporaryDirectory(prefix="compose-test-")
        self._services = [Service()]
        self._ids: defaultdict[tuple[Daemon, str], set[str]] = defaultdict(set)
        """By daemon and name, the ids that were seen. Their number shows whether Compose has replaced a container."""

    def teardown(self) -> None:
        self._folder.cleanup()

    @initialize(services=st.lists(SERVICES, min_size=2, max_size=len(NAMES)), wait=st.booleans())
    def begin(self, services: list[Service], wait: bool) -> None:
        self.up(services, wait=wait)

    @step(services=st.lists(SERVICES, min_size=1, max_size=len(NAMES)), wait=st.booleans())
    def up(self, services: list[Service], wait: bool) -> None:
        self._services = list(services)
        self._compose("up", "--remove-orphans", "--wait" if wait else "-d")

    @step(index=INDEXES, service=SERVICES, wait=st.booleans())
    def edit(self, index: int, service: Service, wait: bool) -> None:
        """Change or add one service."""
        self._services[index : index + 1] = [service]
        self._compose("up", "--wait" if wait else "-d")

    @step(index=INDEXES, replicas=st.integers(1, 3))
    def scale(self, index: int, replicas: int) -> None:
        self._compose("up", "-d", "--scale", f"{self._name(index)}={replicas}")

    @step(index=INDEXES, command=st.sampled_from(["stop", "start", "restart", "kill"]))
    def control(self, index: int, command: str) -> None:
        if command != "kill" or self._services[index % len(self._services)].kind != "keeps crashing":
            self._compose(command, self._name(index))  # Whether `kill` meets a crashing process is a matter of timing.

    @step()
    def restart(self) -> None:
        self._compose("restart")

    @step(index=INDEXES, exit_code=st.sampled_from([0, 7]))
    def run(self, index: int, exit_code: int) -> None:
        script = f"echo run >> /data/runs; cat /data/runs; exit {exit_code}"
        self._compose("run", "--rm", "-T", self._name(index), "sh", "-c", script)

    @step(volumes=st.booleans())
    def down(self, volumes: bool) -> None:
        self._compose("down", f"--volumes={volumes}")

    def _name(self, index: int) -> str:
        return NAMES[index % len(self._services)]

    def _compose(self, *arguments: str) -> None:
        folder = Path(self._folder.name)
        (folder / "compose.yaml").write_text(compose_file(self._services))

        def outcome(daemon: Daemon) -> dict[str, object]:
            try:
                done = Project(daemon, folder).run(*arguments)
            except subprocess.TimeoutExpired:
                return {"exit code": "did not return"}
            return {"exit code": done.returncode, "output": done.stdout if arguments[0] == "run" else ""}

        self.twins.same(f"compose.{arguments[0]}", outcome)
        self.twins.eventually_same("compose.project", self._project)

    def _project(self, daemon: Daemon) -> dict[str, object]:
        containers = {}
        for row in daemon.json("/containers/json?all=1"):
            status, body = daemon.request("GET", f"/containers/{row['Id']}/json")
            name = row["Names"][0].lstrip("/")
            containers[name] = self._container(daemon, name, json.loads(body)) if status == 200 else None
        return {
            "containers": containers,
            "networks": sorted(network["Name"] for network in daemon.json("/networks")),
            "volumes": sorted(volume["Name"] for volume in daemon.json("/volumes")["Volumes"] or ()),
        }

    def _container(self, daemon: Daemon, name: str, container: dict[str, Any]) -> dict[str, object]:
        state = container["State"]
        self._ids[daemon, name].add(container["Id"])
        seen = {"ids": len(self._ids[daemon, name]), "networks": sorted(container["NetworkSettings"]["Networks"])}
        if container["HostConfig"]["RestartPolicy"]["Name"] == "always":  # The rest changes all the time.
            return {**seen, "running": state["Running"]}
        health = state.get("Health", {}).get("Status")
        if not state["Running"]:
            return {**seen, "status": state["Status"], "health": health, "exit code": state["ExitCode"]}
        # A connection to a service that keeps crashing is refused or lost, depending on the moment.
        targets = [NAMES[index] for index, service in enumerate(self._services) if service.kind != "keeps crashing"]
        options = {"Cmd": ["sh", "-c", FETCH_EACH, "sh", *targets], "AttachStdout": True, "Tty": True}
        status, body = daemon.request("POST", f"/containers/{name}/exec", options)
        if status == 201:
            _, body = daemon.request("POST", f"/exec/{json.loads(body)['Id']}/start", {"Tty": True})
        reached = body.decode().splitlines()
        return {**seen, "status": state["Status"], "health": health, "reaches": reached}


@pytest.mark.slow
def test_an_update_and_a_crashing_dependency(twins: Twins) -> None:
    machine = ComposeMachine(twins)
    machine.up([Service("healthy", networks=("back",)), Service(networks=("front", "back")), Service()], wait=True)
    machine.edit(1, Service(version=2), wait=False)
    machine.run(0, exit_code=7)
    machine.down(volumes=False)
    machine.up([Service("keeps crashing"), Service()], wait=False)
    machine.teardown()


@trial
def test_random_histories(twins: Twins) -> None:
    explore(ComposeMachine, twins, histories=200, steps=3)
