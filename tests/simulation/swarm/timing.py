"""A swarm with wrong clocks, and managers that are slow or away: `python -m tests.simulation --timing SEED`.

Each host's clock has an offset, drifts, and may jump. A seed plays one story, and its checkers measure with trio's
clock, which no host can set.
"""

import itertools
import math
from collections.abc import Awaitable, Callable
from pathlib import Path
from random import Random
from typing import Any

import trio

from engine.aggregates.swarm.node import NodeConditionsChanged
from engine.aggregates.swarm.task import ABOUT_NODE, TaskAssigned, TaskWanted
from tests.simulation import simulation
from tests.simulation.lives import IMAGE, Complaints
from tests.simulation.machine import Behaviour
from tests.simulation.simulation import Outcome, Steps
from tests.simulation.swarm.hosts import CURRENT, Host
from tests.simulation.swarm.swarm import Swarm, must, simulated_swarm, spec_with
from tests.simulation.watchdog import free_the_stuck

MANAGERS, WORKERS = 3, 2
OFFSETS_S = (0, 0, 3, 10, -10, 30, -30, 1700, -1700)
DRIFT_MAX = 0.01
DELAY_S, MONITOR_S = 6, 8
POLL_S = 0.25
REPORTED_S, HEALED_S, STUCK_S = 45.0, 90.0, 600.0
STEPS_S = (0.04, 0.06, 0.08, 0.1, 0.15, 0.3)
"""What a step of a slow manager takes. An unhindered one needs about 0.1 ms."""
SERVES, FAILS_LATE, CRASHES = Behaviour(), Behaviour(after_s=3.0, code=1), Behaviour(after_s=0.5, code=1)


def run(seed: int, *, keep: Path | None = None) -> Outcome:
    return simulation.run(seed, keep=keep, kind=TimingSimulation)


class TimingSimulation:
    _swarm: Swarm

    def __init__(self, seed: int, root: Path, _steps: Steps, complaints: Complaints, outcome: Outcome) -> None:
        self._random = Random(seed)
        self._story = (self._update, self._lose_replicas, self._starve_managers, self._restart_majority)[seed % 4]
        self._root, self._complaints, self._outcome = root, complaints, outcome
        self._harmed: set[str] = set()
        """The ids of the nodes that may lose tasks."""
        complaints.alive = lambda: (host := CURRENT.get()) is None or not host.dying

    async def main(self) -> None:
        random, outcome = self._random, self._outcome
        async with trio.open_nursery() as nursery:
            nursery.start_soon(free_the_stuck, nursery.cancel_scope, STUCK_S, outcome.wrong.append, name="watchdog")
            async with simulated_swarm(self._root, MANAGERS + WORKERS, random) as self._swarm:
                for host in self._swarm.hosts:
                    host.clock.drift = random.uniform(-DRIFT_MAX, DRIFT_MAX)
                    self._set_clock(host)
                await self._swarm.init(MANAGERS, WORKERS, Spec=spec_with(random.choice((1, 10))))
                await self._swarm.wait_until_settled()
                if random.random() < 0.5:
                    nursery.start_soon(self._jump_clocks)
                await self._story()
                self._check_nothing_healthy_was_blamed()
                outcome.lives = sum(host.number for host in self._swarm.hosts)
            outcome.wrong += self._complaints.found
            nursery.cancel_scope.cancel()

    def _log(self, message: str) -> None:
        self._outcome.story.append(f"{trio.current_time():.3f} {message}")

    def _set_clock(self, host: Host) -> None:
        host.clock.set_by_ns = self._random.choice(OFFSETS_S) * 10**9 + self._random.randrange(10**6)
        self._log(f"the clock of {host.name} is off by {host.clock.set_by_ns / 1e9:.0f} s")

    async def _jump_clocks(self) -> None:
        while True:
            await trio.sleep(self._random.expovariate(1 / 4))
            self._set_clock(self._random.choice(self._swarm.hosts))

    @property
    def _managers(self) -> list[Host]:
        return self._swarm.hosts[:MANAGERS]

    def _process_keys(self) -> set[object]:
        return {process.key for host in self._swarm.hosts for process in host.machine.processes.values()}

    async def _deploy(self, replicas: int, behaviour: Behaviour, policy: Any = None, **task: Any) -> None:
        """Create or update the service, through any manager."""
        self._log(f"deploy {replicas} of {behaviour}, {policy}, {task}")
        self._outcome.requests += 1
        manager = self._random.choice(self._managers)
        template = {"ContainerSpec": {"Image": IMAGE, "Args": behaviour.words}, **task}
        spec = {"Name": "web", "Mode": {"Replicated": {"Replicas": replicas}}, "TaskTemplate": template}
        spec["UpdateConfig"] = policy or {"Parallelism": 0, "FailureAction": "continue"}
        path = "/services/create"
        for service in await must(manager, "GET", "/services"):
            path = f"/services/web/update?version={service['Version']['Index']}"
        await must(manager, "POST", path, spec)

    async def _start(self, replicas: int, **task: Any) -> None:
        await self._deploy(replicas, SERVES, **task)
        await trio.sleep(2)
        assert len(self._process_keys()) == replicas

    # -- no update is faster than its policy ---------------------------------------------------------------------------

    async def _update(self) -> None:
        random, swarm = self._random, self._swarm
        await self._start(3)
        is_bad = random.random() < 0.5
        restarts_leader_at = math.inf if is_bad else trio.current_time() + random.uniform(0, 40)
        policy = {
            "Parallelism": 1,
            "Delay": DELAY_S * 10**9,
            "Monitor": MONITOR_S * 10**9,
            "FailureAction": "rollback",
            "Order": random.choice(("stop-first", "start-first")),
        }
        earlier = {key for host in swarm.hosts for key in host.machine.begun}
        await self._deploy(3, FAILS_LATE if is_bad else SERVES, policy, ForceUpdate=1)
        started_at: dict[object, float] = {}
        state = ""
        with trio.move_on_after(HEALED_S):
            while not state.endswith("completed"):
                await trio.sleep(POLL_S)
                for key in {key for host in swarm.hosts for key in host.machine.begun} - earlier:
                    started_at.setdefault(key, trio.current_time())
                if leader := swarm.leader:
                    progress = leader.manager.views.services.find("web").update
                    state = progress.state.value if progress else ""
                    if restarts_leader_at < trio.current_time() and self._is_between_starts(leader):
                        self._log(f"{leader.name} is killed")
                        restarts_leader_at = math.inf
                        self._harmed.add(leader.status.node_id)
                        leader.die()
        assert state == ("rollback_completed" if is_bad else "completed"), f"the update is {state}"
        if not is_bad:
            self._check_pace(sorted(started_at.values()))
        await swarm.wait_until_settled()

    @staticmethod
    def _is_between_starts(leader: Host) -> bool:
        """A start that a crash interrupts fails, and the update would rightly be rolled back."""
        return all(task.is_running for task in leader.manager.views.tasks if task.is_wanted)

    def _check_pace(self, starts: list[float]) -> None:
        pauses = [later - earlier for earlier, later in itertools.pairwise(starts)]
        if min(pauses) < DELAY_S - POLL_S:
            self._outcome.wrong.append(f"the update paused for {pauses} s instead of {DELAY_S}")
        if (watched_s := trio.current_time() - starts[-1]) < MONITOR_S - POLL_S:
            self._outcome.wrong.append(f"the update watched its last task for {watched_s} s instead of {MONITOR_S}")

    # -- a service below its replicas is reported ----------------------------------------------------------------------

    async def _lose_replicas(self) -> None:
        await self._start(3)
        severity, behaviour, placement = self._random.choice(
            (
                ("error", CRASHES, {}),
                ("error", SERVES, {"Constraints": ["node.hostname==none"]}),
                ("warning", SERVES, {"Constraints": ["node.role==worker"], "MaxReplicas": 1}),
            )
        )
        await self._deploy(3, behaviour, Placement=placement, ForceUpdate=1)
        await self._expect(lambda: self._misreported([severity]), REPORTED_S)
        await self._deploy(3, SERVES, ForceUpdate=2)
        await self._expect(lambda: self._misreported([]), REPORTED_S)

    async def _misreported(self, expected: list[str]) -> list[str]:
        complaints = []
        for host in self._managers:
            answer = await host.ask("GET", "/health")
            found = [entry["Severity"] for entry in answer.json["Conditions"] if entry["Kind"] == "replicas"]
            if found != expected or (answer.status == 503) != ("error" in expected):
                complaints.append(f"{host.name} answers {answer.status} with {found} for replicas, not {expected}")
        return complaints

    @staticmethod
    async def _expect(check: Callable[[], Awaitable[list[str]]], within_s: float) -> None:
        deadline = trio.current_time() + within_s
        while complaints := await check():
            assert trio.current_time() < deadline, complaints
            await trio.sleep(2.5)

    # -- an election stops no task that serves -------------------------------------------------------------------------

    async def _restart_majority(self) -> None:
        """Stop several engines at once, as a parallel upgrade does. Their containers keep running."""
        random, swarm = self._random, self._swarm
        await self._start(MANAGERS + WORKERS)
        serving = self._process_keys()
        hosts = random.sample(self._managers, random.choice((2, 2, 2, 3)))
        hosts += random.sample(swarm.hosts[MANAGERS:], random.randrange(WORKERS + 1))
        down_s = random.choice((5, 14, 25, 25, 60))
        async with trio.open_nursery() as nursery:
            for host in hosts:
                nursery.start_soon(self._restart_engine, host, down_s + random.uniform(0, 2))
        await swarm.wait_until_settled()
        await trio.sleep(20)
        if stopped := serving - self._process_keys():
            self._outcome.wrong.append(f"an election has stopped {len(stopped)} of {len(serving)} tasks that served")

    async def _restart_engine(self, host: Host, down_s: float) -> None:
        await trio.sleep(self._random.uniform(0, 0.5))
        is_killed = self._random.random() < 0.25
        self._log(f"{host.name} is {'killed' if is_killed else 'stopped'} for {down_s:.1f} s")
        host.down_s = down_s
        if is_killed:
            host.die()
        else:
            await host.stop_in_order()
        await trio.sleep(down_s)

    # -- a healthy node loses no task ----------------------------------------------------------------------------------

    async def _starve_managers(self) -> None:
        random, swarm = self._random, self._swarm
        await must(swarm.leader, "POST", "/networks/create", {"Name": "net", "Driver": "overlay"})
        await self._start(MANAGERS + WORKERS, Networks=[{"Target": "net"}])
        for host in swarm.hosts:
            host.machine.swarm.overlays.reply_of = {other.address: other.take_turns for other in swarm.hosts}
        slow = random.choice((self._managers, self._managers, [swarm.leader], random.sample(self._managers, 2)))
        step_s, duration_s = random.choice(STEPS_S), random.choice((20, 40, 60))
        self._log(f"{[host.name for host in slow]} take {step_s} s for each step, for {duration_s} s")
        self._harmed.update(host.status.node_id for host in slow)
        with trio.move_on_after(duration_s):
            async with trio.open_nursery() as nursery:
                for host in slow:
                    nursery.start_soon(host.starve, step_s)
        await trio.sleep(10)
        await swarm.wait_until_settled()

    def _check_nothing_healthy_was_blamed(self) -> None:
        """No healthy node has lost a task, and no path was reported as broken: no story breaks one."""
        application = self._swarm.leader.manager.log.application
        names = {host.status.node_id: host.name for host in self._swarm.hosts}
        node_of: dict[str, str] = {}
        while more := application.read(self._outcome.events, 1000):
            self._outcome.events += len(more)
            for recorded in more:
                match recorded.event:
                    case TaskAssigned(node_id=node_id) if node_id not in self._harmed:
                        node_of[recorded.key] = node_id
                    case TaskWanted(reason=reason) if reason.startswith(f"{ABOUT_NODE} is") and recorded.key in node_of:
                        self._outcome.wrong.append(f"{names[node_of[recorded.key]]} has lost a task: {reason}")
                    case NodeConditionsChanged(conditions=conditions):
                        self._outcome.wrong += [
                            condition.cause for condition in conditions if condition.kind in ("data_path", "mtu")
                        ]
