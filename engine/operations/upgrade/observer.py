"""Observes a Compose project's containers and the ports on which they listen.

planning/upgrade/check.py uses the observations to decide whether the project works after an upgrade or a rollback.
"""

from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import suppress

import trio

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import project_scope
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.upgrade import Baseline, Member
from engine.config.daemon import DEPENDENCY_TIMEOUT_S
from engine.drivers.interfaces.host import ProcessTable
from engine.drivers.interfaces.runtime import Meter
from engine.eventlog.store import StateStore
from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError
from engine.planning.upgrade.check import Check, Expectation, Limits, Verdict
from engine.planning.upgrade.members import Observation, hooks_of, is_starting, member_of, observation_of, troubles_of
from engine.planning.upgrade.messages import listed
from engine.reactors.settings import LiveSettings

INTERVAL_S = 0.5
Say = Callable[[str], Awaitable[None]]
"""Tells the user a sentence."""


class ProjectObserver:
    """Observes the containers of Compose projects, to find out whether they work before and after an upgrade.

    Attributes:
        booted: Set when the restart policies have started their containers after the engine's start.
    """

    def __init__(
        self, store: StateStore, settings: LiveSettings, meter: Meter, processes: ProcessTable, booted: trio.Event
    ) -> None:
        self._store = store
        self._settings = settings
        self._meter = meter
        self._processes = processes
        self.booted = booted

    def limits(self, timeout_ns: int = 0) -> Limits:
        """Return how long a project must work to pass the check after an upgrade, and when that check times out.

        `timeout_ns` is the user's `--timeout`. If it is 0, the configured timeout applies.
        """
        config = self._settings.config
        timeout_s = timeout_ns / SECOND_NS or config.dependency_timeout_s or DEPENDENCY_TIMEOUT_S
        return Limits(config.upgrade_observation_s, timeout_s, is_fixed=timeout_ns > 0)

    def steady_since_ns(self) -> int:
        """Return the start of the observation period that ends now, in ns.

        A container that its restart policy has restarted after this time counts as crashing.
        """
        return self._store.clock.now_ns() - int(self.limits().observation_s * SECOND_NS)

    def containers(self, project: str) -> list[ContainerState]:
        """Return the containers of a project's services."""
        return self._store.views.containers.of_scope(project_scope(project))

    async def observe(self, project: str) -> list[Observation]:
        """Return the current state and listening ports of each container of a Compose project.

        The containers of `pre_start` hooks are included, without ports. All states are read at the same moment.
        """
        views = self._store.views
        ports = {state.container_id: await self._ports_of(state) for state in self.containers(project)}
        states = (*self.containers(project), *hooks_of(project, views))
        return [observation_of(state, ports.get(state.container_id, frozenset()), views) for state in states]

    async def _ports_of(self, state: ContainerState) -> frozenset[int]:
        if state.alive:
            with suppress(DriverError):  # It has just exited.
                pids = await self._meter.processes(state.container_id)
                is_shared = state.host.network_mode.partition(":")[0] in ("host", "container")
                return await self._processes.listening_ports(pids, with_loopback=is_shared)
        return frozenset()

    async def members(self, project: str) -> tuple[Member, ...]:
        """Return a record of each container of a project's services, including how well it works now.

        For example, a container may be working, crashing or stopped. An upgrade compares the new version with that.
        """
        return tuple(member for member in self.members_of(await self.observe(project)) if member.service)

    def members_of(self, observations: Iterable[Observation]) -> list[Member]:
        return [member_of(observation, self.steady_since_ns(), self._store.views) for observation in observations]

    def troubles(self, project: str, services: Collection[str]) -> dict[str, Baseline]:
        """Return those of a project's services that do not work now, each with its condition."""
        troubles = troubles_of(self.containers(project), self.steady_since_ns())
        return {service: baseline for service, baseline in troubles if service in services}

    async def settle(self, project: str, say: Say) -> None:
        """Wait until a project's containers have finished starting, have exited, or have taken too long.

        An upgrade first notes how well each container works, to compare the new version with that. A container that is
        still starting would be misjudged.
        """
        await self.booted.wait()
        exits = {state.container_id: state.exits for state in self.containers(project)}
        portless = self._store.log.state(UPGRADE, project).portless_roles
        is_announced = False
        while True:
            observations = await self.observe(project)
            now_ns = self._store.clock.now_ns()
            too_old_ns = now_ns - int(self.limits().timeout_s * SECOND_NS)
            names = [
                observation.state.name
                for observation in observations
                if exits.get(observation.state.container_id) == observation.state.exits
                and is_starting(
                    observation,
                    self.steady_since_ns(),
                    too_old_ns,
                    may_listen=observation.state.role not in portless,
                )
            ]
            if not names:
                return
            if not is_announced:
                await say(f"Waiting for containers that are still starting: {listed(names)}.")
                is_announced = True
            await trio.sleep(INTERVAL_S)

    async def pass_stop_signals_on(self, container_ids: Collection[ContainerID]) -> None:
        """Forward the stop signal of each of these containers to the programs that its shell runs, until cancelled.

        A shell as PID 1 often does not forward signals, so its program is killed after the stop timeout and loses what
        it had only in memory. That matters because an upgrade may also stop services that do not change.
        """
        pending = set(container_ids)
        while True:
            for state in map(self._store.container, sorted(pending)):
                if state.stop is not None and state.pid:
                    pending.remove(state.container_id)
                    with suppress(DriverError):  # It has just exited.
                        pids = await self._meter.processes(state.container_id)
                        await self._processes.signal_behind_shell(state.pid, pids, state.stop.signal)
            await trio.sleep(INTERVAL_S / 5)

    def new_check(self, expected: Expectation, timeout_ns: int = 0) -> Check:
        return Check(expected, self.limits(timeout_ns), trio.current_time())

    async def verdict(self, project: str, check: Check) -> Verdict:
        """Observe a project repeatedly until `check` has decided whether it works, and return that decision."""
        while True:
            if (verdict := check.judge(await self.observe(project), trio.current_time())) is not None:
                return verdict
            await trio.sleep(INTERVAL_S)
