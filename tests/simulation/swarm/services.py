"""The swarm's simulation with services: `python -m tests.simulation --services SEED`.

While engines, disks and networks fail, clients update and scale services, run jobs, move a volume, and drain nodes.
Afterwards the processes on the machines must be exactly the tasks that were asked for, no task may have been
started twice, a local volume must exist only once, and removing the services must leave nothing.
"""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import trio

from engine.aggregates.swarm.task import Phase, container_of
from engine.planning.swarm.orchestration.draft import Freshness
from tests.simulation import simulation
from tests.simulation.drivers.csi import DiskArray
from tests.simulation.lives import IMAGE, EngineGoneError
from tests.simulation.machine import Behaviour
from tests.simulation.simulation import Outcome
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.simulation import SwarmSimulation
from tests.simulation.swarm.swarm import Refused, Swarm, must

SETTLE_S = 120
MODES = {
    "web": {"Replicated": {"Replicas": 3}},
    "each": {"Global": {}},
    "job": {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 4}},
    "db": {"Replicated": {"Replicas": 1}},
    "files": {"Replicated": {"Replicas": 1}},
}
VOLUME = {"Name": "data", "Driver": "san", "ClusterVolumeSpec": {"AccessMode": {"MountVolume": {}}}}


def install_storage(swarm: Swarm) -> DiskArray:
    array = DiskArray()
    for host in swarm.hosts:
        host.machine.cluster_storage.install(array, host.name)
    return array


def database(*constraints: str) -> dict[str, Any]:
    """Return the spec of a service with VOLUME."""
    mount = {"Type": "cluster", "Source": "data", "Target": "/data"}
    container = {"Image": IMAGE, "Args": Behaviour(after_s=None).words, "Mounts": [mount]}
    task = {"ContainerSpec": container, "Placement": {"Constraints": constraints}}
    return {"Name": "db", "TaskTemplate": task, "UpdateConfig": {"FailureAction": "continue"}}


def run(seed: int, *, keep: Path | None = None) -> Outcome:
    return simulation.run(seed, keep=keep, kind=ServiceSimulation)


class ServiceSimulation(SwarmSimulation):
    async def _begin(self, managers: int, workers: int) -> None:
        self._array = install_storage(self._swarm)
        await super()._begin(managers, workers)
        first = self._swarm.hosts[0]
        await must(first, "POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
        await must(first, "POST", "/volumes/create", VOLUME)
        await self._clients.create(first)
        (self._secret,) = first.manager.views.secrets
        for name in MODES:
            await must(first, "POST", "/services/create", self._spec(name))

    def _spec(self, name: str, *, randomized: bool = False) -> dict[str, Any]:
        random = self._random
        if name == "db":
            return database(f"node.hostname=={random.choice(self._swarm.hosts).name}") if randomized else database()
        behaviour = Behaviour(after_s=1.0 if name == "job" else None)
        if randomized:
            behaviour = random.choice((behaviour, Behaviour(after_s=0.5, code=1), Behaviour(on_term=None)))
        secret = {"SecretID": self._secret.id, "SecretName": self._secret.name, "File": {"Name": "key"}}
        container = {"Image": IMAGE, "Args": behaviour.words, "StopGracePeriod": 10**9, "Secrets": [secret]}
        task = {"ContainerSpec": container, "Networks": [{"Target": "net"}], "RestartPolicy": {"Delay": 10**9}}
        spec = {"Name": name, "Mode": MODES[name], "TaskTemplate": task}
        if name != "job":
            action = random.choice(("pause", "rollback")) if randomized else "continue"
            spec["UpdateConfig"] = {
                "Parallelism": 2,
                "Order": random.choice(("stop-first", "start-first")),
                "FailureAction": action,
            }
        if name == "files":
            container["Mounts"] = [{"Type": "volume", "Source": "files", "Target": "/files"}]
        if name == "web":
            spec["EndpointSpec"] = {"Ports": [{"TargetPort": 80}]}
            spec["Mode"] = {"Replicated": {"Replicas": random.randrange(5)}} if randomized else MODES[name]
        return spec

    async def _request(self) -> None:
        random, host = self._random, self._some_manager()
        if random.random() < 0.75:
            await super()._request()
            return
        name, node_id = random.choice((*MODES, "")), random.choice(self._swarm.hosts).status.node_id
        self._log(f"{host.name}: change {name or node_id}")
        with contextlib.suppress(EngineGoneError, Refused):
            if name:
                await _update(host, f"/services/{name}", self._spec(name, randomized=True))
            elif node_id:
                await _update(host, f"/nodes/{node_id}", {"Availability": random.choice(("drain", "pause", "active"))})

    async def _inject_faults_and_heal(self) -> None:
        await super()._inject_faults_and_heal()
        leader = self._swarm.leader
        for node in leader.manager.views.nodes:
            await _update(leader, f"/nodes/{node.id}", {"Availability": "active"})
        for name in MODES:
            await _update(leader, f"/services/{name}", self._spec(name))
        await _until_none(self._differences)
        if (
            len(copies := [host.name for host in self._swarm.hosts if host.engine.store.views.volumes.get("files")])
            != 1
        ):
            self._outcome.wrong.append(f"the local volume is on {copies}")
        for name in MODES:
            await must(leader, "DELETE", f"/services/{name}")
        await _until_none(self._leftovers)
        self._outcome.wrong += self._array.wrong
        begun = Counter(key[0] for host in self._swarm.hosts for key in host.machine.begun)
        self._outcome.wrong += [
            f"container {key} was started {count} times" for key, count in begun.items() if count > 1
        ]
        await self._swarm.wait_until_settled()

    def _differences(self) -> Iterator[str]:
        views = self._swarm.leader.manager.views
        for name, count, phase in (
            ("web", 3, Phase.RUNNING),
            ("each", sum(bool(host.status.node_id) for host in self._swarm.hosts), Phase.RUNNING),
            ("db", 1, Phase.RUNNING),
            ("files", 1, Phase.RUNNING),
            ("job", 4, Phase.COMPLETE),
        ):
            service = views.services.find(name)
            states = [
                (task.seen.phase, Freshness(views, service).is_current(task))
                for task in views.tasks.of(service.id)
                if task.is_wanted
            ]
            if states != [(phase, True)] * count:
                yield f"{name} has {states}, {service.update}"
        for host in (host for host in self._swarm.hosts if host.status.node_id):
            expected = {
                container_of(task.id)
                for task in views.tasks.of(host.status.node_id)
                if task.is_wanted and task.is_running
            }
            if expected != {process.key[0] for process in host.machine.processes.values()}:
                yield f"the processes of {host.name} are not its tasks"
            mesh = host.machine.swarm.overlays.path.mesh
            if mesh is None or [len(port.local) + sum(port.remote.values()) for port in mesh.ports] != [3]:
                yield f"the mesh of {host.name} is {mesh}"

    def _leftovers(self) -> Iterator[object]:
        yield from self._swarm.leader.manager.views.services.keys()
        yield from self._array.attached | self._array.mounted
        for host in self._swarm.hosts:
            views, drivers = host.engine.store.views, host.machine.swarm
            yield from (
                *views.containers.keys(),
                *host.machine.processes,
                *drivers.files.owners(),
                *drivers.overlays.path.peers,
            )
            yield from (network.settings.name for network in views.networks if network.settings.of_swarm)


async def _update(host: Host, path: str, changes: dict[str, Any]) -> None:
    answer = await must(host, "GET", path)
    await must(host, "POST", f"{path}/update?version={answer['Version']['Index']}", answer["Spec"] | changes)


async def _until_none(complaints: Callable[[], Iterator[object]]) -> None:
    deadline = trio.current_time() + SETTLE_S
    while problems := list(complaints()):
        assert trio.current_time() < deadline, problems
        await trio.sleep(0.5)
