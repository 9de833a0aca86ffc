"""The load of the soak test. Each round does the same, and leaves the same containers running."""

import contextlib
import json
import os
import signal
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from benchmarks.soak import processes
from tests.support.clients.buildx import install_buildx
from tests.support.clients.compose import Project, install_plugin
from tests.support.engine import Engine
from tests.support.images import image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.plugins.servers import connected, exchange
from tests.support.servers.registry import TestRegistry

DAEMON_JSON = {
    "log-opts": {"max-size": "64k", "max-file": "3"},
    "disk": {"keep-free": "10%", "images-unused-for": "30d"},
    "undo": {"keep-for": "5m", "max-objects": 100},
    "builder": {"gc": {"policy": [{"all": True, "maxUsedSpace": "1MB"}]}},
    "history-events": 1024,
    "history-max-size": "256k",
}
"""The limits of an unattended host. Except for `disk`, they are so small that the load reaches them within minutes."""

COMPOSE_FILE = """
services:
  db:
    image: busybox
    command: httpd -f -h /etc
    init: true
    restart: always
    environment: {PASSWORD: secret}
    volumes: [data:/data]
    healthcheck: {test: [CMD, "true"], interval: 5s, start_period: 1m, start_interval: 100ms}
  web:
    image: busybox
    command: httpd -f -h /etc
    init: true
    restart: always
    ports: ["8080:80"]
    labels: {ishmael.hold-ports: "true"}
    depends_on: {db: {condition: service_healthy}}
volumes:
  data:
"""
DOCKERFILE = "FROM busybox\nCOPY version /version\nRUN cat /version /version > /built\n"
RESIDENTS: dict[str, dict[str, Any]] = {
    "chatty": {"Cmd": ["sh", "-c", "while :; do seq 100; sleep 2; done"]},
    "victim": {"Cmd": ["sleep", "infinity"]},
    "sickly": {
        "Cmd": ["sh", "-c", "rm -f /sick; exec sleep infinity"],
        "Labels": {"ishmael.on-unhealthy": "restart"},
        "Healthcheck": {"Test": ["CMD", "test", "!", "-e", "/sick"], "Interval": 3 * 10**9, "Retries": 1},
    },
}
"""The containers that exist all the time, beside those of Compose."""
TIMED_STARTS = 5
PROBES = 20
RARE_ROUNDS = 6
"""Some steps happen only once in so many rounds."""


class Load:
    """The steps of the load.

    Attributes:
        starts: For each start of the latest round, its wall time and the engine's CPU time, in seconds.
        kills_all_helpers: Whether the supervisor, the copier and the resolver are killed too. Their memory says
            something only after that has ended.
    """

    def __init__(self, engine: Engine, registry: TestRegistry, folder: Path) -> None:
        assert engine.process is not None
        self._engine = engine
        self._pid = engine.process.pid
        self._registry = registry
        self._folder = folder
        self._compose = Project(engine, folder).write(compose=COMPOSE_FILE, Dockerfile=DOCKERFILE)
        self._round = 0
        self.starts: list[tuple[float, float]] = []
        self.kills_all_helpers = True

    def prepare(self) -> None:
        install_plugin(self._engine)
        install_buildx(self._engine)
        for name, config in RESIDENTS.items():
            self._start(self._create(name, config, Init=True, RestartPolicy={"Name": "always"}))
        self._compose("up", "-d")

    def next_round(self) -> list[Callable[[], None]]:
        """Return the steps of the next round. Each raises if the engine does not answer as it should."""
        self._round += 1
        rare_steps = (
            self.kill_helper,
            self.undo_compose_down,
            self.fall_ill,
            self.kill_container,
            self.prune,
            self.ask_why,
        )
        return [
            rare_steps[self._round % RARE_ROUNDS],
            self.run_jobs,
            self.restart_container,
            self.undo_removal,
            self.pull_and_run,
            self.build_and_run,
            self.recreate_project,
            self.use_containers,
            self.probe,
            self.fail_in_containers,
            self.send_bad_requests,
            self.vanish,
        ]

    # -- work ----------------------------------------------------------------------------------------------------------

    def run_jobs(self) -> None:
        self.starts = []
        for _ in range(TIMED_STARTS):
            job = self._create("", {"Cmd": ["sleep", "infinity"], "Env": [f"ROUND={self._round}"]})
            began = time.perf_counter(), processes.cpu_seconds(self._pid)
            self._start(job)
            self.starts.append((time.perf_counter() - began[0], processes.cpu_seconds(self._pid) - began[1]))
            self._remove(job)

    def restart_container(self) -> None:
        self._engine.post("/containers/chatty/restart?t=1")

    def undo_removal(self) -> None:
        name = f"tenant-{self._round}"
        self._engine.post("/networks/create", {"Name": name})
        ports = {"80/tcp": [{"HostPort": ""}]}
        config = {"Cmd": ["sh", "-c", "echo data > /data/file; exec sleep infinity"], "ExposedPorts": {"80/tcp": {}}}
        self._start(self._create(name, config, NetworkMode=name, Binds=[f"{name}:/data"], PortBindings=ports))
        self._remove(name)
        self._engine.post(f"/undo/restore?name={name}")
        self._remove(name)
        self._expect(204, "DELETE", f"/volumes/{name}")
        self._expect(204, "DELETE", f"/networks/{name}")

    def pull_and_run(self) -> None:
        repository = f"{self._registry.address}/app"
        image = image_of(layer_of({"version": os.urandom(4096)}))
        with standing_in(self._engine.name):
            self._registry.push("app", str(self._round), image)
        progress = self._expect(200, "POST", f"/images/create?fromImage={repository}&tag={self._round}")
        assert b'"error"' not in progress, progress
        mount = {"Type": "image", "Source": f"{repository}:{self._round}", "Target": "/app"}
        assert self._run({"Cmd": ["test", "-s", "/app/version"]}, Mounts=[mount]) == 0
        self._expect(200, "DELETE", f"/images/{repository}:{self._round}")

    def build_and_run(self) -> None:
        (self._folder / "version").write_bytes(os.urandom(16384))
        self._engine.cli("buildx", "build", "--quiet", "--tag", "built", str(self._folder))
        self._engine.cli("run", "--rm", "built", "test", "-s", "/built")

    def recreate_project(self) -> None:
        self._compose("up", "-d", "--force-recreate")

    def undo_compose_down(self) -> None:
        self._compose("down", "--volumes")
        removal = self._engine.json("/undo")[0]
        self._engine.post(f"/undo/restore?name={removal['ID']}")

    def use_containers(self) -> None:
        self._engine.wait_for(self._is_served)
        self._engine.cli("exec", "shop-web-1", "wget", "-qO-", "db/hostname")
        for path in ("logs?stdout=1&tail=100", "stats?stream=0&one-shot=1", "top", "json", "archive?path=/etc/passwd"):
            self._expect(200, "GET", f"/containers/chatty/{path}")
        for path in ("/containers/json?all=1", "/images/json", "/networks", "/volumes", "/info"):
            self._expect(200, "GET", path)
        self._engine.post("/containers/chatty/pause")
        self._engine.post("/containers/chatty/unpause")

    def probe(self) -> None:
        """Repeat one exec, as the kubelet does. Only the first may reach the log."""
        since = time.time()
        for _ in range(PROBES):
            exec_id = self._engine.create_exec("shop-db-1", "true", AttachStdout=True)
            self._expect(200, "POST", f"/exec/{exec_id}/start", {})
            assert self._engine.json(f"/exec/{exec_id}/json")["ExitCode"] == 0
        assert self._expect(200, "GET", f"/events?since={since:.6f}&until=0s").count(b'"Action":"exec_die"') <= 1

    def prune(self) -> None:
        for kind in ("containers", "images", "networks", "volumes"):
            self._engine.post(f"/{kind}/prune")
        self._expect(200, "GET", "/system/df")

    def ask_why(self) -> None:
        self._expect(200, "GET", "/why?object=shop-web-1")

    # -- faults --------------------------------------------------------------------------------------------------------

    def fail_in_containers(self) -> None:
        hungry = {"Cmd": ["dd", "if=/dev/zero", "of=/dev/null", "bs=32M", "count=1"]}
        assert self._run(hungry, Memory=8 << 20, MemorySwap=8 << 20) == 137
        for config, host in (
            ({"Cmd": ["no-such-program"]}, {}),
            ({"Cmd": ["true"], "ExposedPorts": {"80/tcp": {}}}, {"PortBindings": {"80/tcp": [{"HostPort": "8080"}]}}),
        ):
            container = self._create("", config, **host)
            assert self._engine.request("POST", f"/containers/{container}/start")[0] >= 400
            self._remove(container)

    def fall_ill(self) -> None:
        self._engine.cli("exec", "sickly", "touch", "/sick", check=False)  # It may be restarting.

    def kill_container(self) -> None:
        os.kill(self._engine.wait_for(lambda: self._pid_of("victim")), signal.SIGKILL)

    def kill_helper(self) -> None:
        """Kill the helper whose turn it is, and wait until the containers run again."""
        titles = processes.helpers(self._pid)
        supervisors = [pid for pid, title in titles.items() if b"supervisor" in title]
        copiers = [child for pid in supervisors for child in processes.children(pid) if child in supervisors]
        kinds = [[pid for pid, title in titles.items() if b"sandbox" in title]]
        if self.kills_all_helpers:
            resolvers = [pid for pid, title in titles.items() if b"resolver.sock" in title]
            kinds = [list(set(supervisors) - set(copiers)), copiers, resolvers, *kinds]
        victims = list(filter(None, kinds[(self._round // RARE_ROUNDS - 1) % len(kinds)]))
        assert victims or not self.kills_all_helpers, "a helper process was not found"
        lost = (
            {self._pid_of(name) for name in self._names()} if set(victims) & set(supervisors) - set(copiers) else set()
        )
        for pid in victims:
            with contextlib.suppress(ProcessLookupError):  # A worker may have finished, or ended with its server.
                os.kill(pid, signal.SIGKILL)

        def has_recovered() -> bool:
            processes.reap_orphans((self._pid,))
            return {self._pid_of(name) for name in self._names()}.isdisjoint({0, *lost})

        self._engine.wait_for(has_recovered, 90)

    def send_bad_requests(self) -> None:
        self._expect(400, "POST", "/containers/create", b"{", **{"Content-Type": "application/json"})
        self._expect(404, "POST", "/containers/create", {"Image": f"missing-{self._round}"})
        self._expect(409, "POST", "/containers/create?name=chatty", {"Image": "busybox"})
        self._expect(404, "POST", f"/containers/missing-{self._round}/start")
        self._expect(404, "POST", f"/images/create?fromImage={self._registry.address}/missing&tag={self._round}")
        self._engine.request("POST", "/images/load", os.urandom(2048))
        self._send_and_close(os.urandom(256) + b"\r\n\r\n")

    def vanish(self) -> None:
        """Be clients that disconnect in the middle of a request or a response."""
        upgrade = "Connection: Upgrade\r\nUpgrade: tcp\r\n"
        for request, headers in (
            ("GET /events", ""),
            ("GET /containers/chatty/logs?stdout=1&follow=1", ""),
            ("GET /containers/chatty/stats", ""),
            ("GET /images/busybox/get", ""),
            ("POST /containers/chatty/wait?condition=next-exit", ""),
            ("POST /containers/chatty/attach?stream=1&stdout=1", upgrade),
        ):
            self._send_and_close(f"{request} HTTP/1.1\r\nHost: x\r\n{headers}\r\n".encode(), awaits_response=True)
        for path in ("/containers/create", "/images/load", "/build"):
            head = f"POST {path} HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 99999\r\n\r\n"
            self._send_and_close(head.encode() + b"{")

    # -- requests ------------------------------------------------------------------------------------------------------

    def _expect(self, expected: int, method: str, path: str, body: object = None, **headers: str) -> bytes:
        status, answer = self._engine.request(method, path, body, **headers)
        assert status == expected, f"{method} {path}: {status} {answer[:300]!r}"
        return answer

    def _create(self, name: str, config: dict[str, Any], **host: object) -> str:
        body = {"Image": "busybox", **config, "HostConfig": host}
        return str(json.loads(self._expect(201, "POST", f"/containers/create?name={name}", body))["Id"])

    def _start(self, container: str) -> None:
        self._expect(204, "POST", f"/containers/{container}/start")

    def _remove(self, container: str) -> None:
        self._expect(204, "DELETE", f"/containers/{container}?force=1")

    def _run(self, config: dict[str, Any], **host: object) -> int:
        """Run a container to its end, remove it, and return its exit code."""
        container = self._create("", config, **host)
        try:
            self._start(container)
            return int(self._engine.post(f"/containers/{container}/wait")["StatusCode"])
        finally:
            self._remove(container)

    def _names(self) -> tuple[str, ...]:
        return (*RESIDENTS, "shop-db-1", "shop-web-1")

    def _pid_of(self, container: str) -> int:
        return int(self._engine.json(f"/containers/{container}/json")["State"]["Pid"])

    def _is_served(self) -> bool:
        with contextlib.suppress(ConnectionError):
            return b"200 OK" in exchange(connected(self._engine, 8080), b"GET /hostname HTTP/1.0\r\n\r\n")
        return False

    def _send_and_close(self, request: bytes, *, awaits_response: bool = False) -> None:
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(60)
            client.connect(str(self._engine.socket))
            client.sendall(request)
            if awaits_response:
                client.recv(1)
