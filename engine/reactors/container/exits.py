"""Records the exits of containers and execs in the event log, and releases their addresses and ports.

The exits come from the supervisor, the separate process that is the parent of all containers. It keeps each exit in a
journal until the engine has recorded that exit, so a crash of the engine cannot lose one.
"""

import logging
from collections.abc import Callable
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER, EXEC
from engine.aggregates.container import commands as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.shared_namespaces import Kind, namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.system.daemon import ReportSupervisorLost
from engine.aggregates.values.container.security import is_privileged_inside
from engine.aggregates.values.ids import ContainerID, ExecID
from engine.aggregates.values.network.egress import egress_policy
from engine.drivers.interfaces.runtime import Exit, Meter, OutOfMemory, Runtime, Streams
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.planning import transactions
from engine.reactors.container import ids
from engine.reactors.container.execs.reactor import exec_exited
from engine.reactors.container.exit_messages import Message, exit_message, out_of_memory_message
from engine.reactors.container.networking.port_mover import may_publish
from engine.reactors.container.networking.sandbox import ContainerNetwork
from engine.reactors.network.joins import joins_of

logger = logging.getLogger("ishmael.containers")

NAME = "lifecycle"
DRAIN_S = 2.0
"""How long an exit waits for the last output, because a grandchild may keep the pipe open. Source: moby monitor.go."""
OTHERS_WAIT_S, OTHERS_POLL_S = 1.0, 0.02
"""After the first time, processes that have outlived a container's first one are suspected to be stuck."""


class ExitRecorder:
    """Records the exits of containers and execs, and passes the exits of other processes on to their owners.

    Args:
        exec_ended: Called with the exit of an exec or a health probe.
        other_ended: Called with the exit of a process that belongs to no container, such as a build step or a plugin.
            It returns True if the process's owner cleans up after it, so that this class need not.
    """

    def __init__(
        self,
        store: StateStore,
        runtime: Runtime,
        streams: Streams,
        meter: Meter,
        network: ContainerNetwork,
        exec_ended: Callable[[Exit], None],
        other_ended: Callable[[Exit], bool],
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._streams = streams
        self._meter = meter
        self._network = network
        self._exec_ended = exec_ended
        self._other_ended = other_ended

    async def follow_exits(self, tasks: KeyedTasks) -> None:
        """Handle the exits that the supervisor reports, and record those of containers and execs in the event log."""
        async for exited in self._runtime.exits():
            if self._store.views.containers.get(exited.container_id) is None and self._other_ended(exited):
                continue
            key = ("exit", exited.container_id, exited.run, exited.exec_id)
            record_exit = self._record_exec_exit if exited.exec_id else self._record_exit
            # Always repeated: an exit that cannot be reported now (a full disk, a firewall error) must be reported
            # later.
            stream = EXEC.stream(exited.exec_id) if exited.exec_id else CONTAINER.stream(exited.container_id)
            with self._store.working_on(stream):
                tasks.start(key, partial(record_exit, exited), lambda: True)

    async def follow_ooms(self, tasks: KeyedTasks) -> None:
        """Report every container that runs out of memory, whether or not it continues."""
        async for oom in self._runtime.ooms():
            tasks.start(("oom", oom.container_id, oom.run, oom.count), partial(self._ran_out_of_memory, oom))

    async def _ran_out_of_memory(self, oom: OutOfMemory) -> None:
        """Report an OOM kill in a container. That of a build step is reported with its exit instead."""
        if self._store.container(oom.container_id).status is Status.ABSENT:
            return
        await self._wait_for_start(oom.container_id, oom.run)
        report = c.ReportOutOfMemory(
            container_id=ContainerID(oom.container_id), run=oom.run, at=self._store.clock.now_ns(), count=oom.count
        )
        await self._store.report_with_retry(NAME, f"oom:{oom.container_id}:{oom.run}", report)
        _log(out_of_memory_message(self._store.container(oom.container_id), oom.count))

    async def _wait_for_start(self, container_id: str, run: int) -> None:
        """Wait until the start is in the log, because a process may end before that."""

        def is_recorded(state: ContainerState) -> bool:
            return state.settled_runs >= run or not state.starting

        await self._store.pump.until(CONTAINER, container_id, is_recorded)

    async def _record_exit(self, exited: Exit) -> None:
        """Record the exit and release everything that the container held, in one transaction. Idempotent."""
        container_id = ContainerID(exited.container_id)
        await self._wait_for_start(container_id, exited.run)
        holds: tuple[Command, ...] = ()
        if self._is_current_run(exited):
            holds = await self._network.port_holder.at_exit(self._store.container(container_id), exited)
        with trio.move_on_after(DRAIN_S):
            await self._streams.drained(container_id, exited.run)
        if exited.lost:
            # The supervisor died, and the exit status is lost. Its processes may continue without a parent.
            await self._runtime.forget(container_id, exited.run)
        if self._is_current_run(exited):
            await self._clear(self._store.container(container_id))
            await self._leave_networks(self._store.container(container_id))
        if self._is_current_run(exited):
            await self._report_exit(exited, self._store.newest(container_id), holds)
        await self._runtime.forget(container_id, exited.run)

    async def _clear(self, state: ContainerState) -> None:
        """Remove what an ended run may have left in the way of the next one. Most containers can leave nothing."""
        await ids.abort_own_fuse_connections(self._store, self._runtime, state)
        if is_privileged_inside(state.host):
            await self._runtime.clear(state.container_id)
        if state.host.pid_mode:
            await self._wait_for_other_processes(state.container_id)

    async def _wait_for_other_processes(self, container_id: ContainerID) -> None:
        """Wait until the killed processes of a container without a PID namespace of its own have ended, or are stuck.

        The last one unmounts the overlay, which waits for the disk. No new run may mount its layer before.
        """
        patient_until = trio.current_time() + OTHERS_WAIT_S
        while await self._meter.processes(container_id):
            if trio.current_time() > patient_until and await self._meter.survivors(container_id):
                return
            await trio.sleep(OTHERS_POLL_S)

    def _is_current_run(self, exited: Exit) -> bool:
        state = self._store.container(exited.container_id)
        return state.alive and state.run == exited.run

    async def _leave_networks(self, state: ContainerState) -> None:
        if (state.connecting or state.disconnecting) and may_publish(state):
            async with self._network.lock(state.container_id):  # Its ports may be moving.
                state = self._store.container(state.container_id)
        joins = joins_of(state, self._store.views.networks)
        is_shared = any(self._shares_network(other, state.container_id) for other in self._store.views.containers)
        is_open = state.connecting or state.disconnecting  # That effect may have a descriptor of the namespace.
        # A closing socket can keep the namespace for minutes, while the rules against forged frames are removed now.
        has_list = egress_policy(state.host) is not None
        await self._network.disconnect(state.container_id, joins, sandbox_gone=not (is_shared or is_open or has_list))
        await self._network.egress.finish(state)

    def _shares_network(self, other: ContainerState, owner: ContainerID) -> bool:
        """Return whether another container keeps the owner's network namespace alive."""
        if not (other.alive or other.starting):
            return False
        sharing_with = namespace_owners(other.host).get(Kind.NETWORK)
        # The container that shares its namespace may itself share one, and have ended
        while sharing_with is not None and sharing_with != owner:
            sharing_with = namespace_owners(self._store.container(sharing_with).host).get(Kind.NETWORK)
        return sharing_with == owner

    async def _report_exit(self, exited: Exit, state: ContainerState, holds: tuple[Command, ...]) -> None:
        """Report an exit, and release what the run held.

        `state` must be the newest: a network that was joined while the exit waited for the last output is released,
        too.
        """
        report = c.ReportExited(
            container_id=state.container_id,
            run=exited.run,
            at=exited.finished_at_ns,
            exit_code=exited.exit_code,
            oom_killed=exited.oom_killed,
            lost=exited.lost,
            ran_for_ns=exited.ran_for_ns,
            signal=exited.signal,
            # An exit from the journal comes without it.
            usage=None if exited.lost else exited.usage or self._meter.usage(state.container_id),
        )
        correlation = f"exit:{state.container_id}:{exited.run}"
        releases = transactions.release(state, self._store.views.networks.lookup)
        loss = (ReportSupervisorLost(engine_id=self._store.engine_id, at=exited.finished_at_ns),)
        await self._store.report(NAME, correlation, *(loss if exited.lost else ()), *holds, report, *releases)
        _log(exit_message(state, exited))

    async def _record_exec_exit(self, exited: Exit) -> None:
        exec_id = ExecID(exited.exec_id)
        self._exec_ended(exited)
        if self._store.views.execs.get(exec_id) is not None:
            await self._store.pump.until(EXEC, exec_id, lambda state: state.settled)
            await self._store.report(NAME, f"exit:{exec_id}", *exec_exited(self._store, exited))
        await self._runtime.forget(exited.container_id, exited.run, exec_id=exec_id)


def _log(message: Message | None) -> None:
    if message is not None:
        logger.log(message[0], "%s", message[1])
