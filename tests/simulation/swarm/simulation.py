"""One seed runs a swarm of whole engines: `python -m tests.simulation --swarm SEED`.

Clients use the API of any manager, and an operator joins, promotes, demotes and rotates. Messages are delayed, dropped,
doubled and cut off; engines are frozen, stopped, and killed at any step or around a commit; machines lose power; disks
are slow or full; clocks differ. Then everything heals and must settle. Finally the clients' history must be
linearizable, and all managers must have the same log and the same views.
"""

import contextlib
import math
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from random import Random

import trio

from engine.planning.swarm.membership import LocalState
from replay.verify.hash_chain import verify
from tests.simulation import simulation
from tests.simulation.lives import Complaints, EngineGoneError
from tests.simulation.simulation import Outcome, Steps
from tests.simulation.swarm.clients import Clients
from tests.simulation.swarm.hosts import CURRENT, Host
from tests.simulation.swarm.swarm import ELECTION_TICKS, Refused, Swarm, must, simulated_swarm, spec_with
from tests.simulation.watchdog import free_the_stuck

STUCK_S = 400.0
SHAPES = ((3, 0, 0), (3, 0, 0), (3, 0, 0), (3, 1, 0), (3, 0, 1), (2, 1, 0), (2, 0, 1), (1, 1, 1), (5, 0, 0))
"""Managers, workers, and engines that may join later."""
FAULTS = (
    "is killed", "dies before a commit", "dies after a commit", "loses its power", "is stopped", "is frozen",
    "is frozen", "is cut off", "is cut off", "loses one link", "has a full disk", "and all others lose their power",
)  # fmt: skip


def run(seed: int, *, keep: Path | None = None) -> Outcome:
    return simulation.run(seed, keep=keep, kind=SwarmSimulation)


class SwarmSimulation:
    _swarm: Swarm

    def __init__(self, seed: int, root: Path, steps: Steps, complaints: Complaints, outcome: Outcome) -> None:
        self._random = Random(seed)
        self._root, self._steps, self._complaints, self._outcome = root, steps, complaints, outcome
        self._clients = Clients()
        self._unlock_key = ""
        complaints.alive = lambda: (host := CURRENT.get()) is None or not host.dying

    async def main(self) -> None:
        shape, outcome = self._random.choice(SHAPES), self._outcome
        async with trio.open_nursery() as nursery:
            nursery.start_soon(free_the_stuck, nursery.cancel_scope, STUCK_S, outcome.wrong.append, name="watchdog")
            try:
                async with simulated_swarm(self._root, sum(shape), self._random) as self._swarm:
                    await self._begin(*shape[:2])
                    await self._inject_faults_and_heal()
                    managers = self._check_history()
            finally:
                outcome.lives = sum(host.number for host in self._swarm.hosts)
                outcome.wrong += self._complaints.found
            for host in managers:
                outcome.wrong += [
                    f"{host.name}: {finding}" for finding in verify(host.disk / "cluster/events.db").findings
                ]
            nursery.cancel_scope.cancel()

    def _log(self, message: str) -> None:
        self._outcome.story.append(f"{trio.current_time():.3f} {message}")

    async def _begin(self, managers: int, workers: int) -> None:
        random, swarm = self._random, self._swarm
        for host in swarm.hosts:
            host.clock.set_by_ns = random.choice((0, 0, 1, 1700, -1700)) * 10**9
            host.clock.drift = host.clock.set_by_ns / 10**15
        spec = spec_with(random.choice(ELECTION_TICKS))
        await swarm.init(managers, workers, Spec=spec, AutoLockManagers=random.random() < 0.1)
        self._unlock_key = (await must(swarm.hosts[0], "GET", "/swarm/unlockkey"))["UnlockKey"]
        await self._clients.begin(swarm.hosts[0])
        self._log(f"{managers} managers and {workers} workers")

    async def _inject_faults_and_heal(self) -> None:
        random, swarm = self._random, self._swarm
        swarm.switch.delay_s = random.choice((0.0, 0.002, 0.03))
        swarm.switch.reset, swarm.switch.double = random.choice((0.0, 0.0, 0.005)), random.choice((0.0, 0.05))
        for host in swarm.hosts:
            host.disk_s = random.choice((0.0, 0.0, 0.01, 0.1))
        async with trio.open_nursery() as background:
            background.start_soon(self._unlock_forever)
            async with trio.open_nursery() as requests:
                async with trio.open_nursery() as faults:
                    for _ in range(random.choice((20, 30, 50))):
                        await trio.sleep(random.expovariate(5))
                        requests.start_soon(self._request)
                        if random.random() < 0.13:
                            faults.start_soon(self._fault)
                    faults.cancel_scope.cancel()
                self._steps.at = math.inf
                swarm.heal()
                self._log("healed")
            background.start_soon(self._remove_orphaned_nodes)
            await swarm.wait_until_settled()
            await must(self._some_manager(), "POST", "/configs/create", {"Name": "last", "Data": "eA=="})
            await self._clients.read(self._some_manager())
            await swarm.wait_until_settled()
            self._log("at rest")
            background.cancel_scope.cancel()

    def _some_manager(self) -> Host:
        return self._random.choice([host for host in self._swarm.hosts if host.manager] or self._swarm.hosts)

    async def _request(self) -> None:
        random, swarm, clients = self._random, self._swarm, self._clients
        host, other, role = self._some_manager(), random.choice(swarm.hosts), random.choice(("manager", "worker"))
        actions: dict[str, Callable[[Host], Awaitable[object]]]
        actions = {"read": clients.read, "write": clients.write, "create": clients.create}
        if other.up.is_set() and not other.status.node_id and random.random() < 0.3:
            actions = {f"join {other.name} as {role}": partial(swarm.join, other, role.title())}
        elif other.status.node_id and random.random() < 0.08:
            actions = {f"make {other.name} a {role}": partial(swarm.set_role, other.status.node_id, role)}
        elif random.random() < 0.02:
            actions = {f"rotate {target}": partial(swarm.rotate, target) for target in ("root", "ManagerToken")}
        action = random.choice(list(actions))
        self._outcome.requests += 1
        try:
            await actions[action](host)
            self._log(f"{host.name}: {action}")
        except (EngineGoneError, Refused) as error:
            self._log(f"{host.name}: {action}: {error!r}")

    async def _fault(self) -> None:
        random, swarm = self._random, self._swarm
        host = random.choice((swarm.leader, None)) or random.choice(swarm.hosts)
        fault, host.down_s = random.choice(FAULTS), random.choice((0.5, 4.0, 8.0)) * random.random()
        self._log(f"{host.name} {fault} for {host.down_s:.1f} s")
        with contextlib.ExitStack() as undo:
            match fault:
                case "is killed":
                    self._steps.action, self._steps.at = host.die, self._steps.count + random.randrange(100)
                case "dies before a commit" | "dies after a commit":
                    host.dies_at = fault.split()[1]
                case "loses its power":
                    host.cut_power()
                case "and all others lose their power":
                    for member in swarm.hosts:
                        member.cut_power()
                case "is stopped":
                    with trio.CancelScope(shield=True):
                        await host.stop_in_order()
                case "is frozen":
                    host.freeze()
                    undo.callback(host.thaw)
                case "is cut off":
                    swarm.isolate(host, *random.sample(swarm.hosts, random.randrange(2)))
                    undo.callback(swarm.switch.blocked.clear)
                case "loses one link":
                    swarm.switch.blocked.add(frozenset((host.address, random.choice(swarm.hosts).address)))
                case "has a full disk":
                    host.fill_disk()
                    undo.callback(host.fill_disk, full=False)
            await trio.sleep(host.down_s)

    async def _unlock_forever(self) -> None:
        while self._unlock_key:
            await trio.sleep(0.5)
            for host in self._swarm.hosts:
                if host.status.state is LocalState.LOCKED:
                    with contextlib.suppress(EngineGoneError):
                        await host.ask("POST", "/swarm/unlock", {"UnlockKey": self._unlock_key})

    async def _remove_orphaned_nodes(self) -> None:
        """A node that was admitted but did not get the reply stays in the list, as in Docker, until it is removed."""
        swarm = self._swarm
        while True:
            await trio.sleep(1)
            if (leader := swarm.leader) and all(host.up.is_set() for host in swarm.hosts):
                known_ids = {host.status.node_id for host in swarm.hosts}
                for node_id in sorted(set(leader.manager.views.nodes.keys()) - known_ids):
                    with contextlib.suppress(Refused):
                        await swarm.set_role(node_id, "worker", leader)
                        await must(leader, "DELETE", f"/nodes/{node_id}")

    def _check_history(self) -> list[Host]:
        """Return the managers."""
        leader, wrong = self._swarm.leader.manager, self._outcome.wrong
        application, log = leader.log.application, []
        while more := application.read(len(log), 1000):
            log += more
        self._outcome.events = len(log)
        wrong += self._clients.judge(log)
        if log[-1].time_ns > max(host.clock.now_ns() for host in self._swarm.hosts):
            wrong.append("the last event has a time that no clock has reached")
        managers = [host for host in self._swarm.hosts if host.manager is not None]
        for host in managers:
            if host.manager.log.application._recorder.chain_hash != application._recorder.chain_hash:
                wrong.append(f"the log of {host.name} differs")
            if [view.dump() for view in host.manager.views.all()] != [view.dump() for view in leader.views.all()]:
                wrong.append(f"the views of {host.name} differ")
        return managers
