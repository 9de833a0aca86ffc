"""The engine beside a real dockerd, and the comparison of what they show."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote

from tests.support.engine import PATIENCE, Daemon, Engine, add_namespace, running_engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.dockerd import Dockerd, running_dockerd, version_of
from tests.support.servers.registry import running_registry, tool
from tests.twin.differences import Difference, difference_list, differences

CURRENT_VERSION = 28
"""A dockerd on PATH is the peer if it has at least this version."""
SETTLE_S = 20.0 * PATIENCE
"""The time limit for both engines to reach the same state."""
IS_SURVEY = os.environ.get("ISHMAEL_TWIN_SURVEY") == "1"
"""Go on after a difference, and list all of them at the end. Nothing is shrunk."""
SURVEY_SETTLE_S = 3.0
REGISTRY_PORT = 5000
BUILT_IN_NETWORKS = ("bridge", "host", "none", "ingress", "docker_gwbridge")
_ID = re.compile(r"(?<![0-9a-f])(?:[0-9a-f]{64}|[0-9a-f]{12})(?![0-9a-f])|\b[0-9a-z]{25}\b")
_TIME = re.compile(r"2\d{3}-\d\d-\d\dT[\d:.]+(?:Z|[+-]\d\d:\d\d)")


class DivergedError(Exception):
    """An accepted difference has left the engines in different states, so the history cannot go on."""


def plain(value: Any, daemon: Daemon) -> Any:
    """Return a JSON value with placeholders for ids, times and the daemon's own folder."""
    if isinstance(value, dict):
        return {plain(key, daemon): plain(item, daemon) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item, daemon) for item in value]
    if isinstance(value, str):
        return _TIME.sub("<time>", _ID.sub("<id>", value.replace(str(daemon.root), "<root>")))
    return value


def _kind(difference: Difference) -> str:
    """Return what differences with one cause probably have in common."""
    words = difference.at.split(".")
    return re.sub(r"\d{4,}", "0", f"{words[0]} {words[-1]} {difference.docker!s:.99} {difference.ishmael!s:.99}")


class Twins:
    """Two daemons with the image `busybox`, each in its own network namespace.

    An observation is a function that takes a daemon and returns a JSON value. Its topic is the beginning of
    `Difference.at`. Dictionaries must not have ids as keys, because `plain` makes all ids equal.

    Attributes:
        peer_version: The major version of dockerd.
        api_version: The newest version of the API that both serve, such as `1.41`.
        counts: What was done, by unit, for the summary of a run.
        history: The steps since `clear`, which are shown with a difference.
        unlisted: In a survey, the first difference of each kind.
    """

    def __init__(self, docker: Dockerd, ishmael: Engine, pool: ThreadPoolExecutor) -> None:
        self.docker = docker
        self.ishmael = ishmael
        self._pool = pool
        self.peer_version = major_version(docker.program)
        self.api_version: str = min(self.both(lambda daemon: daemon.json("/version")["ApiVersion"]))
        helpers = {name: _component_version(docker, name) for name in ("containerd", "runc")}
        self._matches = difference_list().matches({"dockerd": self.peer_version, **helpers})
        self._images = {image["Id"] for daemon in (docker, ishmael) for image in daemon.json("/images/json")}
        self._cleared_at = time.time()
        self.counts: Counter[str] = Counter()
        self.history: list[str] = []
        self.unlisted: dict[str, Difference] = {}

    def both[T](self, action: Callable[[Daemon], T]) -> tuple[T, T]:
        """Call a function with both daemons at the same time. Return the results of dockerd and of the engine."""
        docker, ishmael = self._pool.map(action, (self.docker, self.ishmael))
        return docker, ishmael

    def same(self, topic: str, observe: Callable[[Daemon], object]) -> None:
        """Make an observation once, and compare it."""
        self.compare(topic, *self.both(observe))

    def eventually_same(self, topic: str, observe: Callable[[Daemon], object]) -> None:
        """Repeat an observation until it has only accepted differences. The last one begins when the time is up."""
        started_at = time.monotonic()
        while True:
            waited_s = time.monotonic() - started_at
            observed = self.both(observe)
            if waited_s > (SURVEY_SETTLE_S if IS_SURVEY else SETTLE_S) or self.agree(topic, *observed):
                self.compare(topic, *observed)
                return
            time.sleep(max(0.05, waited_s / 2))

    def agree(self, topic: str, docker: object, ishmael: object) -> bool:
        """Return whether two observations differ only in ways that are accepted, and let the history go on."""
        return all(
            _kind(difference) in self.unlisted
            or any(match.covers(difference, self.history) and not match.diverges for match in self._matches)
            for difference in self._differences(topic, docker, ishmael)
        )

    def compare(self, topic: str, docker: object, ishmael: object) -> None:
        """Compare two observations.

        Raises:
            DivergedError: An accepted difference, or in a survey another status, ends the history.
            AssertionError: A difference is not on the list.
        """
        found = list(self._differences(topic, docker, ishmael))
        unlisted = []
        for difference in [
            candidate for candidate in found if candidate.is_loss
        ] or found:  # No divergence may hide a loss.
            matches = [match for match in self._matches if match.covers(difference, self.history)]
            if not matches:
                unlisted.append(difference)
            elif all(match.diverges for match in matches):
                raise DivergedError(str(difference))
        if not unlisted:
            return
        steps = "".join(f"\n  {step}" for step in self.history)
        if not IS_SURVEY:
            raise AssertionError("not in differences.toml: " + "\n".join(map(str, unlisted)) + f"\nafter:{steps}")
        new = {_kind(difference): difference for difference in unlisted if _kind(difference) not in self.unlisted}
        if new:
            self.unlisted.update(new)
            print("\nnot in differences.toml:", *new.values(), f"after:{steps}", sep="\n", flush=True)
        if any(difference.at.lower().endswith(".status") for difference in unlisted):
            raise DivergedError(topic)

    def _differences(self, topic: str, docker: object, ishmael: object) -> Iterator[Difference]:
        return differences(topic, plain(docker, self.docker), plain(ishmael, self.ishmael))

    def forget_removals(self) -> None:
        self.ishmael.forget()

    def clear(self) -> None:
        """Remove all objects but the image `busybox`, and begin a new history."""
        self.both(self.remove_objects)
        # The condition for a removed container ends a little later, and its event would belong to the next history.
        self.ishmael.wait_for(lambda: b'"interrupted"' not in self.ishmael.request("GET", "/health")[1])
        self.ishmael.wait_for(lambda: not self._awaits_end_of_interruption())
        self._cleared_at = time.time()
        self.history.clear()

    def _awaits_end_of_interruption(self) -> bool:
        """Whether `/events` has raised the condition `interrupted` in this history, and has not cleared it yet."""
        filters = quote(json.dumps({"type": ["daemon"], "label": ["kind=interrupted"]}))
        url = f"/events?since={self._cleared_at:.6f}&until={time.time():.6f}&filters={filters}"
        messages = map(json.loads, self.ishmael.request("GET", url)[1].splitlines())
        last_actions = {message["Actor"]["Attributes"]["subject"]: message["Action"] for message in messages}
        return "condition_raised" in last_actions.values()

    def remove_objects(self, daemon: Daemon, but: Collection[str] = ()) -> None:
        """Remove all objects but the image `busybox`, the built-in networks, and those with these names."""

        def remove_containers() -> bool:
            rows = daemon.json("/containers/json?all=1")
            containers = [row for row in rows if not any(name[1:] in but for name in row["Names"] or ())]
            for container in containers:
                daemon.request("DELETE", f"/containers/{container['Id']}?force=1&v=1")
            return not containers

        for kind in ("services", "secrets", "configs"):
            status, body = daemon.request("GET", f"/{kind}")
            for row in json.loads(body) if status == 200 else ():
                if row["Spec"]["Name"] not in but:
                    daemon.request("DELETE", f"/{kind}/{row['ID']}")
        daemon.wait_for(remove_containers)
        for network in daemon.json("/networks"):
            if network["Name"] not in (*BUILT_IN_NETWORKS, *but):
                daemon.request("DELETE", f"/networks/{network['Id']}")
        for volume in daemon.json("/volumes")["Volumes"] or ():
            if volume["Name"] not in but:
                daemon.request("DELETE", f"/volumes/{quote(volume['Name'])}")
        for image in daemon.json("/images/json"):
            if image["Id"] in self._images and "busybox:latest" not in (image["RepoTags"] or ()):
                daemon.post(f"/images/{image['Id']}/tag?repo=busybox")
            for tag in set(image["RepoTags"] or ()) - {"busybox:latest", "<none>:<none>"}:
                daemon.request("DELETE", f"/images/{tag}")
            if image["Id"] not in self._images:
                daemon.request("DELETE", f"/images/{image['Id']}?force=1")
        if daemon.request("GET", "/images/busybox/json")[0] == 404:
            daemon.load_busybox()


def major_version(program: str) -> int:
    return int(version_of(program).partition(".")[0])


def _component_version(docker: Dockerd, name: str) -> float:
    """Return the major and minor version of a program that dockerd uses, such as runc."""
    (version,) = (part["Version"] for part in docker.json("/version")["Components"] if part["Name"] == name)
    return float(".".join(version.removeprefix("v").split(".")[:2]))


def find_peer() -> str:
    """Return the path of a current dockerd on PATH, or else of the distribution's. Skips the test without either."""
    on_path = shutil.which("dockerd")
    return on_path if on_path and major_version(on_path) >= CURRENT_VERSION else tool("dockerd")


def peer_flags(program: str, storage_driver: str, *, live_restore: bool) -> list[str]:
    """Return the options with which dockerd has the engine's defaults, and finds its helpers."""
    flags = [
        f"--storage-driver={storage_driver}",
        f"--live-restore={live_restore}",
        f"--init-path={tool('tini-static')}",
    ]
    if major_version(program) >= CURRENT_VERSION:
        flags.append("--feature=time-namespaces=false")  # The engine has none, and runc 1.1 refuses them.
        if not shutil.which("containerd"):
            flags.append("--feature=embedded-containerd")
    return flags


@contextlib.contextmanager
def running_twins(
    storage_driver: str = "overlay2",
    *,
    in_swarm: bool = False,
    flags: Sequence[str] = (),
    engine_flags: Sequence[str] = (),
    enter_hosts: tuple[Sequence[str], Sequence[str]] = ((), ()),
) -> Iterator[Twins]:
    """Run both daemons during the block.

    Args:
        storage_driver: With `overlayfs`, dockerd uses the containerd image store.
        in_swarm: Make each daemon a swarm of one node. dockerd then runs without live-restore.
        flags: Further options for both.
        engine_flags: Further options that only the engine gets.
        enter_hosts: `Daemon.enter_host` of dockerd and of the engine.
    """
    program = find_peer()
    with contextlib.ExitStack() as stack:
        ishmael = stack.enter_context(running_engine(*flags, *engine_flags, enter_host=enter_hosts[1]))
        namespace = f"{ishmael.name}-d"
        add_namespace(namespace)
        stack.callback(subprocess.run, ["ip", "netns", "delete", namespace], check=True)
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dockerd-test-")))
        flags = [*peer_flags(program, storage_driver, live_restore=not in_swarm), *flags]
        docker = stack.enter_context(
            running_dockerd(namespace, root, *flags, program=program, has_network=True, enter_host=enter_hosts[0])
        )
        docker.load_busybox()
        for daemon in (docker, ishmael) if in_swarm else ():
            daemon.add_uplink()
            daemon.cli("network", "create", "--subnet=10.78.0.0/24", "docker_gwbridge")  # as operators may do
            daemon.cli("swarm", "init", "--advertise-addr=eth0")
            stack.callback(daemon.cli, "swarm", "leave", "--force")
        twins = Twins(docker, ishmael, stack.enter_context(ThreadPoolExecutor(2)))
        stack.callback(twins.clear)  # Containers would outlive dockerd.
        yield twins


@contextlib.contextmanager
def running_registries(twins: Twins) -> Iterator[None]:
    """Give each daemon a registry at REGISTRY_PORT of its loopback, in the folder `registry` of its root."""
    with contextlib.ExitStack() as stack:
        for daemon in (twins.docker, twins.ishmael):
            with standing_in(daemon.name):
                stack.enter_context(running_registry(daemon.root / "registry", port=REGISTRY_PORT))
        yield
