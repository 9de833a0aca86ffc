"""A simulated swarm as its operator sees it: creating, joining, changing roles, and waiting until it has settled."""

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import trio
import trio.testing

from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.values.swarm.cluster import Role
from engine.planning.swarm.membership import LocalState
from tests.simulation.drivers.peers import Switch
from tests.simulation.simulation import determined
from tests.simulation.swarm.hosts import Host, on_hosts

SETTLE_S_MAX = 90.0


def spec_with(election_tick: int) -> dict[str, Any]:
    raft = {"SnapshotInterval": 16, "LogEntriesForSlowFollowers": 1, "ElectionTick": election_tick}
    return {"Raft": raft, "Dispatcher": {"HeartbeatPeriod": 2 * 10**9}}


SPEC = spec_with(election_tick=1)
ELECTION_TICKS = (1, 1, 3, 10)
"""For random runs. Most of their faults last only seconds, and should cause elections."""


class Refused(Exception):  # noqa: N818
    """A request was answered with an error."""


async def must(host: Host, method: str, path: str, body: Any = None) -> Any:
    """Return the JSON of the response. Raises Refused and EngineGoneError."""
    answer = await host.ask(method, path, body)
    if answer.status >= 400:
        raise Refused(f"{method} {path}: {answer.status} {answer.json['message']}")
    return answer.json


class Swarm:
    def __init__(self, switch: Switch, hosts: list[Host]) -> None:
        self.switch, self.hosts = switch, hosts

    @property
    def leader(self) -> Host | None:
        """The one with the highest term, if several believe that they lead."""
        leading = [host for host in self.hosts if host.manager is not None and host.manager.log.node.may_decide]
        return max(leading, key=lambda host: host.manager.log.node.term, default=None)

    async def init(self, managers: int, workers: int = 0, **options: Any) -> None:
        first = self.hosts[0]
        await must(first, "POST", "/swarm/init", {**addresses(first), "Spec": SPEC, **options})
        for number, host in enumerate(self.hosts[1 : managers + workers], 1):
            await self.join(host, "Manager" if number < managers else "Worker", first)

    async def join(self, host: Host, role: str, by: Host, token: str = "") -> None:
        token = token or (await must(by, "GET", "/swarm"))["JoinTokens"][role]
        await must(host, "POST", "/swarm/join", {**addresses(host), "RemoteAddrs": [by.address], "JoinToken": token})

    async def set_role(self, node_id: str, role: str, by: Host) -> None:
        node = await must(by, "GET", f"/nodes/{node_id}")
        path = f"/nodes/{node_id}/update?version={node['Version']['Index']}"
        await must(by, "POST", path, {**node["Spec"], "Role": role})

    async def rotate(self, target: str, by: Host) -> None:
        """Rotate `root`, `WorkerToken`, `ManagerToken` or `ManagerUnlockKey`."""
        swarm = await must(by, "GET", "/swarm")
        version, spec = swarm["Version"]["Index"], swarm["Spec"]
        if target == "root":
            spec["CAConfig"]["ForceRotate"] = version
        await must(by, "POST", f"/swarm/update?version={version}&rotate{target}=1", spec)

    def isolate(self, *side: Host) -> None:
        pairs = ((first, other) for first in side for other in self.hosts if other not in side)
        self.switch.blocked = {frozenset((first.address, other.address)) for first, other in pairs}

    def heal(self) -> None:
        self.switch.heal()
        for host in self.hosts:
            host.heal()

    async def wait_until_settled(self, *without: Host) -> None:
        deadline = trio.current_time() + SETTLE_S_MAX
        while pending := list(self._pending_changes([host for host in self.hosts if host not in without])):
            assert trio.current_time() < deadline, f"not settled: {pending}"
            await trio.sleep(0.2)

    def _pending_changes(self, hosts: list[Host]) -> Iterator[str]:
        if self.leader not in hosts or not all(host.up.is_set() for host in hosts):
            yield f"there is no leader, or an engine is down: {[host.status for host in hosts]}"
            return
        leader = self.leader.manager
        if leader.swarm.next_root is not None:
            yield "the root is being rotated"
        if set(leader.log.node.configuration.members) != {node.peer for node in leader.views.nodes if node.peer}:
            yield "Raft's members are not the managers"
        for host in (host for host in hosts if host.status.node_id):
            status, node, manager = host.status, leader.views.nodes.get(host.status.node_id), host.manager
            if status.state is not LocalState.ACTIVE or status.error or node is None:
                yield f"{host.name} is {status.state.value}: {status.error}"
            elif node.status is not NodeStatus.READY or (node.spec.role is Role.MANAGER) != status.manages:
                yield f"{host.name} is {node.status.value}, and should be a ready {node.spec.role.value}"
            elif manager is None and (host.disk / "cluster/events.db").exists():
                yield f"{host.name} is a worker and has the log"
            elif manager is not None and (manager.log.application.position, manager.log.leader, manager.log.id) != (
                leader.log.application._recorder.tail.position, leader.log.id, node.peer,
            ):  # fmt: skip
                yield f"{host.name} is behind"


def addresses(host: Host) -> dict[str, str]:
    return {"ListenAddr": f"{host.address}:2377", "AdvertiseAddr": host.address}


@contextlib.asynccontextmanager
async def simulated_swarm(root: Path, size: int, random: Random) -> AsyncIterator[Swarm]:
    """Run engines that are in no swarm yet. Needs a virtual clock and `determined`."""
    with on_hosts(random):
        async with trio.open_nursery() as machines:
            switch = Switch(random)
            swarm = Swarm(switch, [Host(root, number, switch, machines) for number in range(1, size + 1)])
            try:
                async with trio.open_nursery() as engines:
                    for host in swarm.hosts:
                        engines.start_soon(host.run, name=host.name)
                    try:
                        yield swarm
                    finally:
                        swarm.heal()
                        engines.cancel_scope.cancel()
            finally:
                for host in swarm.hosts:
                    host.machine.close()
                machines.cancel_scope.cancel()


def play(root: Path, size: int, story: Callable[[Swarm], Awaitable[None]]) -> Swarm:
    """Run a story on a virtual clock. Return the stopped swarm, whose files can be read."""

    async def main() -> Swarm:
        async with simulated_swarm(root, size, Random(1)) as swarm:
            with trio.fail_after(10 * SETTLE_S_MAX):
                await story(swarm)
        return swarm

    with determined(1):
        return trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


@contextlib.contextmanager
def nodes_report(protocol: int) -> Iterator[None]:
    """Let all nodes report a version. One that is frozen or cut off afterwards keeps it in the log."""
    with patch("engine.swarm.agent.session.PROTOCOL", protocol), patch("engine.swarm.node.joining.PROTOCOL", protocol):
        yield
