"""Gives a Docker a past: random histories of the differential test, and what years of use leave behind."""

import contextlib
import json
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis.stateful import run_state_machine_as_test

from tests.support.engine import Daemon
from tests.support.models.data_machine import DataMachine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry
from tests.twin import hosts
from tests.twin.api import ApiMachine
from tests.twin.observations import response
from tests.twin.requests import CONTAINERS, IDLES, REMOTE
from tests.twin.twins import REGISTRY_PORT, DivergedError, Twins

GONE = "/srv/gone"
"""Below the daemon's root or the host's: the source of a bind, which is deleted after the container has run."""
MAC_ADDRESS = "02:00:00:00:00:07"
WEB_PORT = 8090


class _Alone(Twins):
    """Stands for twins, but sends each request to one daemon, compares nothing, and keeps earlier objects."""

    def __init__(self, daemon: Daemon) -> None:
        self.docker = self.ishmael = daemon  # type: ignore[assignment]
        self.api_version = daemon.json("/version")["ApiVersion"]
        self.counts = Counter()
        self.history = []

    def both[T](self, action: Callable[[Daemon], T]) -> tuple[T, T]:
        try:
            result = action(self.docker)
        except AssertionError as error:  # The step has raced with a container's exit, for which nothing waits here.
            raise DivergedError(str(error)) from error
        return result, result

    def compare(self, topic: str, docker: object, ishmael: object) -> None:
        pass

    def eventually_same(self, topic: str, observe: Callable[[Daemon], object]) -> None:
        pass

    def forget_removals(self) -> None:
        pass

    def clear(self) -> None:
        """Free the names that the next history uses."""
        for name in CONTAINERS:
            self.docker.request("POST", f"/containers/{name}/rename?name={name}-{self.counts['histories']}")


class _Unobserved:
    """Makes a machine send its requests without waiting for the daemon to come to rest."""

    def exchange(self: Any, method: str, path: str, body: object = None, /, **query: object) -> tuple[Any, Any]:
        daemon = self.twins.docker
        result = self.response(daemon, method, self.url(path, query), body)
        self.aliases.add_new_volumes(daemon, len(self.twins.history))
        return result, result

    def compare_states(self) -> None:
        pass

    def _inventory(self, daemon: Daemon) -> dict[str, str]:
        return {}


class _ApiHistory(_Unobserved, ApiMachine):
    pass


class _DataHistory(_Unobserved, DataMachine):
    pass


@contextlib.contextmanager
def registry_of(daemon: Daemon) -> Iterator[None]:
    """Run a registry on the daemon's loopback."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        with standing_in(daemon.name):
            stack.enter_context(running_registry(folder, port=REGISTRY_PORT))
        yield


def live_through_histories(daemon: Daemon, number: int, *, histories: int = 4) -> None:
    """Run random histories, whose objects accumulate. It needs `registry_of`. The number is the seed."""
    alone = _Alone(daemon)
    for machine, steps in ((_ApiHistory, 25), (_DataHistory, 8)):
        options = settings(
            max_examples=histories,
            stateful_step_count=steps,
            database=None,
            phases=[Phase.generate],
            suppress_health_check=list(HealthCheck),
        )
        run_state_machine_as_test(seed(number)(lambda machine=machine: machine(alone)), settings=options)
    hosts.set_routes(daemon, "none")  # They may cover all of dockerd's pools, and would not outlast a power cut.
    print(f"seed {number}: {alone.counts['steps']} steps", *alone.history, sep="\n  ", flush=True)


def add_leftovers(docker: Daemon, outside: Path, inside: str) -> None:
    """Add the objects that real hosts have, and the histories lack or seldom make. It needs `registry_of`.

    Args:
        docker: The daemon.
        outside: A folder, as the test sees it.
        inside: The same folder, as the daemon sees it.
    """

    def run(name: str, options: str, script: str = "exec sleep 100000", image: str = "busybox") -> None:
        docker.cli("run", "-d", "--stop-timeout=0", f"--name={name}", *options.split(), image, "sh", "-c", script)

    docker.cli("network", "create", "auto")
    docker.cli("network", "create", "--subnet=10.88.0.0/24", "-o", "com.docker.network.bridge.name=chosen0", "chosen")
    docker.cli("network", "create", "--subnet=10.89.0.0/24", "--gateway=10.89.0.9", "fixed")
    run("first", "--net=auto")  # It leaves a gap in the addresses.
    serve = "echo $$ >>/data/starts; echo page >/data/index.html; echo serving; exec httpd -f -h /data"
    run("web", f"--net=auto --restart=always -p {WEB_PORT}:80 -v pages:/data -v /cache --log-driver=local", serve)
    fixed = {"EndpointsConfig": {"fixed": {"IPAMConfig": {"IPv4Address": "10.89.0.77"}}}}
    peer = {"Image": "busybox", "Cmd": IDLES, "StopTimeout": 0, "MacAddress": MAC_ADDRESS, "NetworkingConfig": fixed}
    host = {"NetworkMode": "fixed", "VolumesFrom": ["web:ro"]}
    docker.post("/v1.41/containers/create?name=peer", peer | {"HostConfig": host})  # A new CLI needs a new dockerd.
    docker.cli("start", "peer")
    docker.cli("network", "connect", "auto", "peer")
    docker.cli("network", "connect", "chosen", "peer")
    run("plain", "")
    run("linked", "--link=plain:other")
    run("backup", f"--net=none -v {docker.json('/info')['DockerRootDir']}/volumes:/volumes:ro")
    run("failed", "--net=none --restart=on-failure:1 --mount=dst=/state", "echo 1 >/state/1; echo no >&2; exit 3")
    run("sharer", "--net=container:first", "true")
    (outside / GONE[1:]).mkdir(parents=True)
    run("unbound", f"--net=none --mount=type=bind,src={inside}{GONE},dst=/b -v kept:/kept", "echo 1 >/kept/file")
    docker.cli("wait", "sharer", "unbound")
    (outside / GONE[1:]).rmdir()
    docker.cli("commit", "--change=LABEL ishmael.keep=true", '--change=ENTRYPOINT ["false"]', "failed", f"{REMOTE}:1")
    response(docker, "POST", f"/images/{REMOTE}/push?tag=1")
    run("labelled", "--net=none --entrypoint= --label=ishmael.on-unhealthy=restart", image=f"{REMOTE}:1")
    docker.cli("commit", "--change=LABEL step=1", "failed", "job")
    docker.cli("create", "--name=step", "--net=none", "job")
    docker.cli("commit", "step", "job")  # The image of `step` is now a parent without a name.
    docker.cli("rm", "-f", "first")
    docker.wait_for(lambda: json.loads(docker.out("inspect", "failed"))[0]["State"]["Status"] == "exited")


def add_data_elsewhere(docker: Daemon) -> None:
    """Add a container with a large log, which writes to the volumes `placed` and `lun1`. It needs the plugin `san`."""
    docker.cli("volume", "create", "--driver=san", "--label=tier=gold", "lun1")
    mounts = ("-vlun1:/lun", "-vplaced:/placed", "--net=none")
    script = "echo rows | tee /lun/table /placed/table; chown 7:8 /placed /placed/table; seq 30000"
    docker.cli("run", "--name=filler", *mounts, "busybox", "sh", "-c", script)
    docker.cli("run", "-d", "--name=store", "--stop-timeout=0", *mounts, "busybox", "sleep", "100000")
