"""Start-up recovery: brings the event log and the machine into agreement before the reactors start.

It takes over containers that still run, records those that have vanished as lost, and finishes interrupted operations
(docs/internals/design/recovery.md). drift.py then repairs any remaining differences. The same steps run after an
orderly shutdown.

The comparison (`compare`) is pure. `Reconcile.run` gathers its input and acts on the result.
"""

import contextlib
import logging
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from engine.aggregates.catalog import PORTS
from engine.aggregates.container import commands as c
from engine.aggregates.container.exec import ExecState, ExecStatus, RemoveExec, ReportExecExited, ReportExecStarted
from engine.aggregates.container.restart import has_policy
from engine.aggregates.container.state import ContainerState
from engine.aggregates.network.network import NetworkStatus
from engine.aggregates.system.daemon import ReportRecovered
from engine.aggregates.values.drift import Outcome
from engine.aggregates.values.ids import ContainerID, NetworkID, short
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.drivers.interfaces.network import Networks, Resolver
from engine.drivers.interfaces.runtime import Inventory, Runtime
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind
from engine.planning import transactions
from engine.planning.container.start_order import has_dependencies
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.network.joins import spec_of, started
from engine.reactors.recovery.drift import Drift

logger = logging.getLogger("ishmael.reconcile")
NAME = "reconcile"
LOST_EXIT_CODE = 255
"""The code for an exit that was not observed. Source: moby daemon/daemon.go."""
INTERRUPTED_EXIT_CODE = 137
ATTEMPTS = 3
"""The number of attempts if the supervisor is lost during the recovery."""


class Finding(msgspec.Struct, frozen=True, kw_only=True):
    """What start-up recovery has to do about one container that the event log lists as starting or running.

    A running container that has exited meanwhile needs no finding, because the supervisor reports its exit as usual.

    Attributes:
        kind: `adopt` if it runs, as in the log; `started` if its start is not in the log yet; `lost` if it runs
            according to the log, but its process is unknown.
        pid: 0 if there is no process.
    """

    container_id: ContainerID
    kind: str
    pid: int = 0


def compare(states: Iterable[ContainerState], inventory: Inventory) -> tuple[Finding, ...]:
    """Compare the recorded containers with the supervisor's processes, and return what recovery must do. Pure."""
    running = {(process.container_id, process.run): process for process in inventory.running if not process.exec_id}
    ended = {(process.container_id, process.run) for process in inventory.exits if not process.exec_id}
    findings: list[Finding] = []
    for state in states:
        key = (state.container_id, state.run)
        if state.starting and key in running:
            findings.append(Finding(container_id=state.container_id, kind="started", pid=running[key].pid))
        elif state.starting and key in ended:
            findings.append(Finding(container_id=state.container_id, kind="started"))
        elif state.alive and key in running:
            findings.append(Finding(container_id=state.container_id, kind="adopt", pid=running[key].pid))
        elif state.alive and key not in ended:
            findings.append(Finding(container_id=state.container_id, kind="lost"))
    return tuple(findings)


class Reconcile:
    """Brings the event log and the machine into agreement when the engine starts, for example after a crash.

    It runs after the drivers are ready, and before the reactors begin to handle events.
    """

    def __init__(
        self,
        store: StateStore,
        runtime: Runtime,
        networks: Networks,
        resolver: Resolver,
        network: ContainerNetwork,
        drift: Drift,
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._networks = networks
        self._resolver = resolver
        self._network = network
        self._drift = drift
        self.unrestored: set[NetworkID] = set()
        """Networks that the kernel refused to create again. The networks reactor keeps trying."""

    async def run(self) -> tuple[Outcome, ...]:
        """Resolve the operations that the previous engine left unfinished, and repair other differences from the log.

        If the supervisor (the parent process of all containers) dies meanwhile, recovery starts over, because the
        containers that it had found are then lost.

        Returns:
            The differences with their outcomes.

        Raises:
            DriverError: The machine cannot be inspected.
        """
        for _ in range(ATTEMPTS - 1):
            try:
                return await self._recover()
            except DriverError as error:
                if not (error.retriable and error.kind is ErrorKind.UNAVAILABLE):
                    raise
                logger.warning("recovery is repeated: %s: %s", error.operation, error.message)
        return await self._recover()

    async def _recover(self) -> tuple[Outcome, ...]:
        inventory = await self._runtime.list()
        before = await self._drift.before_recovery()
        await self._networks.prepare()
        await self._restore_networks()
        findings = compare(list(self._store.views.containers), inventory)
        for finding in findings:
            await self._settle(finding)
        await self._resolver.release_unclaimed()
        await self._fail_interrupted_starts()
        await self._report_recovered(findings)
        await self._settle_execs(inventory)
        return await self._drift.recovered(before)

    async def _fail_interrupted_starts(self) -> None:
        """Report two kinds of interrupted starts as failed. All others are repeated.

        - A swarm's task runs at most once, and its process may have run until the host lost power.
        - A restart policy must wait for the container's dependencies again, because they may have ended with the host.
          The failure is transient, so the policy schedules another attempt.
        """
        store = self._store
        for state in [state for state in store.views.containers if state.starting]:
            must_wait_again = state.by_policy and has_policy(state.host.restart_policy) and has_dependencies(state)
            if must_wait_again or TASK_LABEL in (state.config.labels or {}):
                container_id = state.container_id
                error = "interrupted by a restart of the engine"
                await self._runtime.forget(container_id, state.run)
                failed = c.ReportStartFailed(
                    container_id=container_id,
                    run=state.run,
                    at=store.clock.now_ns(),
                    error=error,
                    exit_code=0,
                    transient=must_wait_again,
                )
                await store.report(
                    NAME,
                    f"recovery:{container_id}",
                    failed,
                    *transactions.release(state, store.views.networks.lookup),
                )

    async def _report_recovered(self, findings: Iterable[Finding]) -> None:
        kinds = [finding.kind for finding in findings]
        lost = kinds.count("lost")
        adopted = len(kinds) - lost
        if not kinds:
            return
        level = logging.WARNING if lost else logging.INFO
        logger.log(
            level, "recovery: %d %s adopted, %d lost", adopted, "container" if adopted == 1 else "containers", lost
        )
        report = ReportRecovered(engine_id=self._store.engine_id, adopted=adopted, lost=lost)
        await self._store.report(NAME, "recovery", report)

    async def _restore_networks(self) -> None:
        """Create the bridges, because none exists after a reboot. Idempotent."""
        for state in self._store.views.networks:
            if state.status is NetworkStatus.READY:
                try:
                    await self._networks.create(spec_of(state))
                except DriverError as error:
                    logger.warning("network %s could not be restored: %s", state.settings.name, error.message)
                    self.unrestored.add(state.network_id)
                self._network.names.publish(state)

    async def _settle(self, finding: Finding) -> None:
        state = self._store.container(finding.container_id)
        match finding.kind:
            case "started":
                await self._report_started(state, finding.pid)
                if finding.pid:
                    await self._adopt(self._store.container(state.container_id), finding.pid)
            case "adopt":
                await self._adopt(state, finding.pid)
            case "lost":
                await self._report_lost(state)

    async def _report_started(self, state: ContainerState, pid: int) -> None:
        """Report a process that started before the previous engine died."""
        endpoints = [
            network.endpoints[state.container_id]
            for network in self._store.views.networks
            if state.container_id in network.endpoints
        ]
        ports = self._store.log.state(PORTS, "host").held.get(state.container_id, ())
        now = self._store.clock.now_ns()
        report = started(state, endpoints, ports, self._store.views.networks, pid=pid, at=now)
        report = replace(report, shared_network=self._store.views.containers.shared_network(state))
        await self._store.report(NAME, f"recovery:{state.container_id}", report)

    async def _adopt(self, state: ContainerState, pid: int) -> None:
        try:
            await self._network.adopt(state, pid)
        except (DriverError, OSError) as error:
            logger.warning("the sandbox of %s could not be adopted: %s", state.container_id, error)

    async def _report_lost(self, state: ContainerState) -> None:
        name = f"{state.name} ({short(state.container_id)})"
        logger.warning("container %s exited while the engine was not running; its exit code is not known", name)
        # If its supervisor died, the container may still run without a parent. It is killed, because it can no longer
        # be stopped or attached to.
        await self._runtime.forget(state.container_id, state.run)
        report = c.ReportExited(
            container_id=state.container_id,
            run=state.run,
            at=self._store.clock.now_ns(),
            exit_code=LOST_EXIT_CODE,
            oom_killed=False,
            lost=True,
        )
        releases = transactions.release(state, self._store.views.networks.lookup)
        await self._store.report(NAME, f"recovery:{state.container_id}", report, *releases)

    async def _settle_execs(self, inventory: Inventory) -> None:
        """Give every exec that the previous engine left open its outcome.

        An exec whose process is gone has ended. If the start was interrupted, the exec never ran, unless the supervisor
        has its process or exit. Then the start is reported, and the exit follows from the journal.
        """
        running = {process.exec_id: process.pid for process in inventory.running if process.exec_id}
        ended = {process.exec_id for process in inventory.exits if process.exec_id}
        now = self._store.clock.now_ns()
        for state in self._store.views.execs:
            correlation = f"recovery:{state.exec_id}"
            container = self._store.views.containers.get(state.container_id)
            is_known = state.exec_id in running or state.exec_id in ended
            if state.status is ExecStatus.STARTING and is_known:
                start_report = ReportExecStarted(exec_id=state.exec_id, at=now, pid=running.get(state.exec_id, 0))
                await self._store.report(NAME, correlation, start_report)
            elif state.status is ExecStatus.RUNNING and not is_known:
                exit_report = ReportExecExited(exec_id=state.exec_id, at=now, exit_code=INTERRUPTED_EXIT_CODE)
                await self._store.report(NAME, correlation, exit_report)
            elif state.status is ExecStatus.STARTING:
                await self._end_streams(state)
                error = "interrupted by a restart of the engine"
                interruption = ReportExecExited(
                    exec_id=state.exec_id, at=now, exit_code=INTERRUPTED_EXIT_CODE, error=error
                )
                await self._store.report(NAME, correlation, interruption)
            elif container is None and state.status in (ExecStatus.CREATED, ExecStatus.EXITED):
                await self._store.report(NAME, correlation, RemoveExec(exec_id=state.exec_id))
            elif state.status is ExecStatus.CREATED:
                await self._end_streams(state)

    async def _end_streams(self, state: ExecState) -> None:
        """Disconnect the client of an exec that was not started, which would otherwise wait forever."""
        with contextlib.suppress(DriverError):  # a lost supervisor has no clients
            await self._runtime.forget(state.container_id, 0, exec_id=state.exec_id)
