"""A swarm under operational faults: `python -m tests.simulation --trouble SEED`.

The faults are an operator's, one at a time: a disk is put back, an address changes, a port is closed, a clock jumps,
the network pauses, a backup is restored. The checker compares what the API reports with what the machines do. While a
fault lasts, whatever cannot work must be reported so within REPORTED_S. After healing, all must work again.
"""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import trio

from tests.simulation import simulation
from tests.simulation.lives import IMAGE, Complaints
from tests.simulation.machine import Behaviour
from tests.simulation.simulation import Outcome, Steps
from tests.simulation.swarm.hosts import CURRENT, Host
from tests.simulation.swarm.swarm import SPEC, Refused, Swarm, must, simulated_swarm
from tests.simulation.watchdog import free_the_stuck

REPORTED_S, HEALED_S, STUCK_S = 45.0, 90.0, 600.0
MANAGERS, REPLICAS, COMPLETIONS = 3, 3, 2
AUTOMATIC = {"ListenAddr": "0.0.0.0:2377"}
MODES = {
    "web": {"Replicated": {"Replicas": REPLICAS}},
    "each": {"Global": {}},
    "job": {"ReplicatedJob": {"TotalCompletions": COMPLETIONS}},
}


def run(seed: int, *, keep: Path | None = None) -> Outcome:
    return simulation.run(seed, keep=keep, kind=TroubleSimulation)


class TroubleSimulation:
    _swarm: Swarm

    def __init__(self, seed: int, root: Path, _steps: Steps, complaints: Complaints, outcome: Outcome) -> None:
        self._random = Random(seed)
        self._root, self._complaints, self._outcome = root, complaints, outcome
        self._begun_before_job: set[str] = set()
        complaints.alive = lambda: (host := CURRENT.get()) is None or not host.dying

    async def main(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                free_the_stuck, nursery.cancel_scope, STUCK_S, self._outcome.wrong.append, name="watchdog"
            )
            await self._run_faults()
            nursery.cancel_scope.cancel()

    async def _run_faults(self) -> None:
        random = self._random
        faults = (self._revert_disk, self._move, self._close_port, self._jump_clock, self._pause, self._restore)
        async with simulated_swarm(self._root, MANAGERS + random.choice((1, 2)), random) as self._swarm:
            await self._begin()
            for fault in random.sample(faults, 2):
                host = random.choice(self._swarm.hosts)
                self._outcome.story.append(f"{trio.current_time():.3f} {fault.__name__} {host.name}")
                async with fault(host):
                    await self._update()
                    await self._expect(self._false_reports, REPORTED_S)
                await self._expect(self._defects, HEALED_S)
            self._outcome.lives = sum(host.number for host in self._swarm.hosts)
            self._outcome.events = self._swarm.leader.manager.log.application.position
        self._outcome.wrong += self._complaints.found

    async def _begin(self) -> None:
        first, *others = self._swarm.hosts
        await must(first, "POST", "/swarm/init", {**AUTOMATIC, "Spec": SPEC})
        for number, host in enumerate(others, 1):
            await _join(host, "Manager" if number < MANAGERS else "Worker", first)
        await must(first, "POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
        for name, mode in MODES.items():
            behaviour = Behaviour(after_s=0.5) if name == "job" else Behaviour(on_term=0)
            template = {
                "ContainerSpec": {"Image": IMAGE, "Args": behaviour.words},
                "Networks": [{"Target": "net"}],
                "RestartPolicy": {"Condition": "on-failure", "Delay": 10**9},
                "Placement": {"Constraints": ["node.role==worker"] if name == "job" else []},
            }
            update = {} if name == "job" else {"UpdateConfig": {"Parallelism": 0, "FailureAction": "continue"}}
            await must(
                first, "POST", "/services/create", {"Name": name, "Mode": mode, "TaskTemplate": template, **update}
            )
        await self._expect(self._defects, HEALED_S)

    async def _update(self) -> None:
        """Replace the tasks of `web`, and run the job again."""
        await trio.sleep(5)
        self._begun_before_job = self._begun()
        for name in ("web", "job"):
            service = await must(self._leader, "GET", f"/services/{name}")
            version = service["Version"]["Index"]
            service["Spec"]["TaskTemplate"]["ForceUpdate"] = version
            await must(self._leader, "POST", f"/services/{name}/update?version={version}", service["Spec"])
            self._outcome.requests += 1
        await trio.sleep(5)

    @property
    def _leader(self) -> Host:
        assert self._swarm.leader is not None, "no fault costs the majority"
        return self._swarm.leader

    def _begun(self) -> set[str]:
        return {key[0] for host in self._swarm.hosts for key in host.machine.begun}

    # -- faults --------------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def _revert_disk(self, host: Host) -> AsyncIterator[None]:
        restore = host.snapshot(self._random.choice(("", "cluster")))
        await self._update()
        await host.stay_off()
        await trio.sleep(3)  # See "A disk that goes back in time" in docs/internals/design/cluster-log.md.
        restore()
        host.heal()
        yield

    @contextlib.asynccontextmanager
    async def _move(self, host: Host) -> AsyncIterator[None]:
        await host.reboot_at(host.address.replace("10.9.0.", "10.9.1."))
        yield

    @contextlib.asynccontextmanager
    async def _close_port(self, host: Host) -> AsyncIterator[None]:
        self._swarm.switch.closed.add(host.address)
        host.die()
        yield
        self._swarm.heal()

    @contextlib.asynccontextmanager
    async def _jump_clock(self, host: Host) -> AsyncIterator[None]:
        host.clock.set_by_ns = self._random.choice((-1700, 1700)) * 10**9
        yield
        host.clock.set_by_ns = 0

    @contextlib.asynccontextmanager
    async def _pause(self, host: Host) -> AsyncIterator[None]:
        self._swarm.isolate(host)
        yield
        self._swarm.heal()

    @contextlib.asynccontextmanager
    async def _restore(self, _host: Host) -> AsyncIterator[None]:
        survivor, *others = self._random.sample(self._swarm.hosts[:MANAGERS], MANAGERS)
        restore = survivor.snapshot("cluster")
        await self._update()
        for host in (*others, survivor):
            await host.stay_off()
        restore()
        survivor.heal()
        await must(survivor, "POST", "/swarm/init", {**AUTOMATIC, "ForceNewCluster": True})
        yield
        for host in others:
            host.heal()
            await host.up.wait()
            await must(survivor, "DELETE", f"/nodes/{host.status.node_id}?force=1")
            await must(host, "POST", "/swarm/leave?force=1")
            await _join(host, "Manager", survivor)

    # -- the checker ---------------------------------------------------------------------------------------------------

    async def _expect(self, check: Callable[[], Awaitable[list[str]]], within_s: float) -> None:
        deadline = trio.current_time() + within_s
        while complaints := await check():
            assert trio.current_time() < deadline, complaints
            await trio.sleep(2)

    async def _false_reports(self) -> list[str]:
        """Return what the leader reports as working, and what does not."""
        nodes, tasks = await must(self._leader, "GET", "/nodes"), await must(self._leader, "GET", "/tasks")
        hosts = {host.status.node_id: host for host in self._swarm.hosts}
        complaints = []
        for node in (node for node in nodes if node["Status"]["State"] == "ready"):
            node_tasks = [task for task in tasks if task.get("NodeID") == node["ID"]]
            host = hosts.get(node["ID"])
            complaints += _check_ready_node(host, node, node_tasks) if host else [f"{node['ID']} is ready and off"]
        for node in (node for node in nodes if _reachability(node) == "reachable"):
            complaints += await self._check_reachable_manager(hosts.get(node["ID"]), nodes)
        completed = {_container(task) for task in await self._job_tasks() if task["Status"]["State"] == "complete"}
        if not completed <= self._begun() - self._begun_before_job:
            complaints.append("a task of the job is complete without having run")
        return complaints

    async def _check_reachable_manager(self, host: Host | None, nodes: list[Any]) -> list[str]:
        if host is None or host.manager is None:
            return ["a manager is reachable and off"]
        if host.manager.log.application.position < self._leader.manager.log.application.position:
            return [f"{host.name} is reachable and behind"]
        with contextlib.suppress(Refused):
            if list(map(_reachability, await must(host, "GET", "/nodes"))) == list(map(_reachability, nodes)):
                return []
        return [f"{host.name} does not show what the leader shows"]

    async def _job_tasks(self) -> list[Any]:
        job = await must(self._leader, "GET", "/services/job")
        tasks = (task for task in await must(self._leader, "GET", "/tasks") if task["ServiceID"] == job["ID"])
        return [task for task in tasks if task["JobIteration"] == job["JobStatus"]["JobIteration"]]

    async def _defects(self) -> list[str]:
        """Return the false reports, and everything that is reported as not working."""
        if self._swarm.leader is None:
            return ["there is no leader"]
        hosts, complaints = self._swarm.hosts, await self._false_reports()
        for node in await must(self._leader, "GET", "/nodes"):
            if node["Status"]["State"] != "ready" or _reachability(node) == "unreachable":
                complaints.append(f"{node['Description']['Hostname']} is {node['Status']}, {_reachability(node)}")
        complaints += [f"{host.name}: {host.status.error}" for host in hosts if host.status.error]
        services = await must(self._leader, "GET", "/services?status=1")
        counts = [
            (service["ServiceStatus"]["RunningTasks"], service["ServiceStatus"]["CompletedTasks"])
            for service in services
        ]
        if counts != [(REPLICAS, 0), (len(hosts), 0), (0, COMPLETIONS)]:
            complaints.append(f"the running and completed tasks of {list(MODES)} are {counts}")
        for host in hosts:
            tunnels = {peer.address for peer in host.machine.swarm.overlays.path.peers}
            if tunnels != {other.address for other in hosts if other is not host}:
                complaints.append(f"the tunnels of {host.name} lead to {tunnels}")
        return complaints


def _check_ready_node(host: Host, node: Any, tasks: list[Any]) -> list[str]:
    complaints = []
    if node["Status"]["Addr"] != host.address:
        complaints.append(f"{host.name} is ready at {node['Status']['Addr']}")
    running = {_container(task) for task in tasks if task["Status"]["State"] == "running"}
    if running != {process.key[0] for process in host.machine.processes.values()}:
        complaints.append(f"the processes of {host.name} are not its running tasks")
    if any(task["Status"]["State"] in ("assigned", "preparing", "starting") for task in tasks):
        complaints.append(f"{host.name} is ready and does not start a task")
    return complaints


def _reachability(node: Any) -> str:
    return node.get("ManagerStatus", {}).get("Reachability", "")


def _container(task: Any) -> str:
    return task["Status"]["ContainerStatus"]["ContainerID"]


async def _join(host: Host, role: str, by: Host) -> None:
    token = (await must(by, "GET", "/swarm"))["JoinTokens"][role]
    await must(host, "POST", "/swarm/join", {**AUTOMATIC, "RemoteAddrs": [by.address], "JoinToken": token})
