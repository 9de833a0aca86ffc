"""What clients and the swarm's agent do with a container that exists: start, stop, pause, update, remove.

An operation appends its request to the log, then waits for the outcome. A caller that is cancelled ends only the wait,
not the operation.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container import commands as c
from engine.aggregates.container import events as e
from engine.aggregates.container.lifecycle import STARTABLE, Status
from engine.aggregates.container.resource_rules import check_memory_limits
from engine.aggregates.container.shared_namespaces import check_namespace_owner, namespace_owners
from engine.aggregates.container.state import ContainerState, stop_deadline
from engine.aggregates.decider import Cause
from engine.aggregates.kept import ObjectKind
from engine.aggregates.values.container.config import Resources, RestartPolicy
from engine.aggregates.values.container.signals import SIGKILL
from engine.aggregates.values.ids import ContainerID
from engine.eventlog.store import StateStore
from engine.lib.errors import NameInUseError, Reason, Rejected, UpdateInProgressError, prefixed, ungrouped
from engine.planning import transactions
from engine.planning.container.create import checked_name
from engine.planning.container.start_order import DependencyGraph, stopped_before
from engine.planning.container.status import is_stopped
from engine.planning.undo import keeping
from engine.reactors.container.removal_delay import RemovalDelay
from engine.reactors.container.start_stop import (
    StopOptions,
    record_refused_start,
    request_start,
    request_stop,
    stop_signal,
    stop_timeout_s,
    wait_until_settled,
)
from engine.reactors.retention import RetentionPolicy
from engine.reactors.settings import LiveSettings
from engine.reactors.volume.freezing import wait_if_paused_by_snapshot
from engine.reactors.volume.mounts import VolumeMounts

AUTO_REMOVAL_WAIT_S = 10.0
"""How long a failed start waits for the removal of a container with `--rm`."""
WAITERS_HEAD_START_S = 0.01
"""How long it then leaves to the clients that wait for that removal."""
NEW_NAME_REFUSED = "Error when allocating new name: "


class ContainerOperations:
    """The life cycle of containers. Methods raise Rejected, and DriverError if the log cannot be written."""

    def __init__(
        self,
        store: StateStore,
        settings: LiveSettings,
        removal_delay: RemovalDelay,
        retention: RetentionPolicy,
        mounts: VolumeMounts,
    ) -> None:
        self._store = store
        self._settings = settings
        self._removal_delay = removal_delay
        self._retention = retention
        self._mounts = mounts

    def find(self, reference: str) -> ContainerState:
        """Find a container by its id, its name, or a unique prefix of its id."""
        return self._store.views.containers.find(reference)

    # -- start ---------------------------------------------------------------------------------------------------------

    async def start(self, state: ContainerState, cause: Cause, checkpoint: str = "") -> None:
        """Start a container, and wait for the outcome.

        Raises:
            Rejected: INVALID if its limits contradict each other or its command cannot be executed, NOT_MODIFIED if it
                is running already.
        """
        store = self._store
        container_id = state.container_id
        if state.status in (Status.CREATED, Status.EXITED):
            check_memory_limits(state.host)
        if state.filling:
            await wait_until_settled(store, container_id)
        await wait_if_paused_by_snapshot(store, container_id)
        if store.newest(container_id).status is Status.STARTING_AGAIN:  # It may fail where a start by hand goes on.
            with suppress(Rejected):
                await self._wait_for_start(container_id)
        command = c.StartContainer(container_id=container_id, at=store.clock.now_ns(), checkpoint=checkpoint)
        state = store.newest(container_id)
        if state.status is Status.RESTARTING:
            await self._bring_start_forward(state, command, cause)
            return
        try:
            if state.status in STARTABLE:
                await self._request_start(state, command, cause)
            else:
                await store.log.execute(command, cause=cause)
            await self._wait_for_start(container_id)
        except Rejected as error:
            if error.reason is Reason.NOT_MODIFIED:  # Another start may still be in progress, and may fail.
                await self._wait_for_start(container_id)
            await self._wait_for_auto_removal(container_id)
            raise

    async def _bring_start_forward(self, state: ContainerState, command: c.StartContainer, cause: Cause) -> None:
        """Make a start now that the restart policy has scheduled. The policy continues with its delay and count."""
        is_after_boot = state.by_policy and not state.restart_count
        if not (is_after_boot or state.start_deferred or state.failed_run == state.run):
            raise Rejected(Reason.NOT_MODIFIED, "")  # As in moby, it counts as running in the delay after an exit.
        self._check_namespace_owners(state)
        command = replace(command, brought_forward=True)
        await request_start(self._store, self._settings.host.ephemeral, state, cause, command)
        await self._wait_for_start(state.container_id)

    async def _request_start(
        self, state: ContainerState, command: c.StartContainer | c.RestartContainer, cause: Cause
    ) -> None:
        try:
            self._check_namespace_owners(state)
            await request_start(self._store, self._settings.host.ephemeral, state, cause, command)
        except Rejected as error:
            await record_refused_start(self._store, state.container_id, error, cause)
            raise

    def _check_namespace_owners(self, state: ContainerState) -> None:
        """Check that the containers whose namespaces it shares are running.

        The reactor checks again, but cannot choose a status code.
        """
        for kind, reference in namespace_owners(state.host).items():
            try:
                owner = self.find(reference)
            except Rejected as error:
                # Not 404, which would mean the requested container itself (moby daemon/container_operations.go).
                message = f"joining {kind.value} namespace of container: {error.message}"
                raise Rejected(Reason.SYSTEM, message) from error
            check_namespace_owner(state, owner, kind)

    async def _wait_for_start(self, container_id: ContainerID) -> None:
        run = self._store.newest(container_id).run
        state = await self._outcome(container_id, lambda state: state.settled_runs >= run or state.run > run)
        if state.failed_run == run:
            raise Rejected(Reason.INVALID if state.failure_code in (126, 127) else Reason.SYSTEM, state.error)

    async def _wait_for_auto_removal(self, container_id: ContainerID) -> None:
        """After a failed start with `--rm`, wait until the container is removed and its waiters know it.

        On an error the CLI cancels its own wait for the removal, and reports a second error if that has not ended.
        """
        state = self._store.newest(container_id)
        if state.host.auto_remove and state.status is Status.REMOVING:
            with trio.move_on_after(AUTO_REMOVAL_WAIT_S):
                await self.wait_for_removal(container_id)
                await self._mounts.wait_for_release(state)
                await trio.sleep(WAITERS_HEAD_START_S)

    # -- stop, restart, kill -------------------------------------------------------------------------------------------

    async def stop(self, state: ContainerState, options: StopOptions, cause: Cause) -> ContainerState:
        """Request a stop.

        Returns:
            The state of the run that is being stopped, for `wait_for_stop`.
        """

        async def request(settled: ContainerState) -> None:
            default_s = self._settings.config.default_stop_timeout_s
            await request_stop(self._store, settled, cause, default_timeout_s=default_s, options=options)

        return await self._when_settled(state.container_id, request)

    async def wait_for_stop(self, state: ContainerState) -> None:
        await self._wait_for_exit(state, f"cannot stop container: {state.name}: ")

    async def stop_in_order(self, states: Sequence[ContainerState], cause: Cause) -> None:
        """Stop containers in reverse dependency order, such as an app before its database, and wait for their exits.

        A container that is not running, or cannot be killed, causes no error.
        """
        dependents = stopped_before(DependencyGraph(self._store.views.containers), states)
        ended = {state.container_id: trio.Event() for state in states}

        async def stop_in_turn(state: ContainerState) -> None:
            for dependent in dependents[state.container_id]:
                await ended[dependent.container_id].wait()
            with suppress(Rejected):  # It does not run. If it cannot be killed, the caller's next step says so.
                await self.wait_for_stop(await self.stop(state, StopOptions(), cause))
            ended[state.container_id].set()

        with ungrouped():
            async with trio.open_nursery() as nursery:
                for state in states:
                    nursery.start_soon(stop_in_turn, state, name=f"stop {state.name}")

    async def restart(self, state: ContainerState, options: StopOptions, cause: Cause) -> None:
        """Stop a container if it is running, start it, and wait for the outcome."""
        state = await wait_until_settled(self._store, state.container_id)
        now_ns = self._store.clock.now_ns()
        timeout_s = stop_timeout_s(state, self._settings.config.default_stop_timeout_s, options)
        command = c.RestartContainer(
            container_id=state.container_id,
            at=now_ns,
            signal=stop_signal(state, options),
            deadline=stop_deadline(now_ns, timeout_s),
        )
        if state.status in STARTABLE:
            await self._request_start(state, command, cause)
        else:
            await self._store.log.execute(command, cause=cause)
            await self._wait_for_exit(state, "")
            await self._ensure_next_run(command, state.run, cause)
        await self._wait_for_start(state.container_id)

    async def _ensure_next_run(self, command: c.RestartContainer, stopped_run: int, cause: Cause) -> None:
        """Wait for the start of a restart, or request it if a later stop has turned the restart into a stop.

        A restart is a stop and a start, and whoever asks last does not undo the other's half (moby daemon/restart.go).
        """
        container_id = command.container_id
        while True:
            await self._outcome(container_id, lambda state: state.run > stopped_run or not state.alive)
            newest = self._store.newest(container_id)
            if newest.run > stopped_run:
                return
            if newest.status is Status.RESTARTING:
                await self._outcome(container_id, lambda state: state.status is not Status.RESTARTING)
            elif not newest.alive:
                await self._request_start(newest, command, cause)
                return

    async def kill(self, state: ContainerState, signal: int, cause: Cause) -> None:
        """Send a signal. After SIGKILL, wait for the exit."""

        async def request(settled: ContainerState) -> None:
            store = self._store
            command = c.KillContainer(
                container_id=settled.container_id, at=store.clock.now_ns(), signal=signal, by=store.requester(cause)
            )
            await store.log.execute(command, cause=cause)

        state = await self._when_settled(state.container_id, request)
        if signal == SIGKILL:
            await self._wait_for_exit(state, "")

    async def _wait_for_exit(self, state: ContainerState, error_prefix: str) -> None:
        """Wait for the end of the state's run. Raises Rejected if its process outlives SIGKILL."""
        run = state.run
        after = await self._outcome(state.container_id, lambda now: now.run != run or not now.alive or now.unkillable)
        if after.run == run and after.unkillable:
            reason = f"tried to kill container, but did not receive an exit event: {after.unkillable}"
            raise Rejected(Reason.SYSTEM, f"{error_prefix}{reason}")
        await self._mounts.wait_for_release(state)

    async def wait(self, state: ContainerState, condition: str) -> ContainerState:
        """Wait as `docker wait` does, and return the state with the exit code.

        Args:
            state: The container when the client began to wait. "next-exit" means the first exit after this state, even
                if it has happened before this call.
            condition: "next-exit", "removed", or anything else for "not-running".
        """
        # Not `outcome`: this client has asked for no change, and still wants the exit code if it comes late.
        until = partial(self._store.pump.until, CONTAINER, state.container_id)
        match condition:
            case "next-exit":
                ended = await until(lambda now: now.exits > state.exits)
            case "removed":
                self._removal_delay.skip(state.container_id)
                ended = await until(lambda now: now.status in (Status.REMOVED, Status.ABSENT))
            case _:
                ended = await until(is_stopped)
        await self._mounts.wait_for_release(state)
        return ended

    # -- pause, rename, update -----------------------------------------------------------------------------------------

    async def pause(self, state: ContainerState, cause: Cause) -> None:
        await self._change_freezer(c.PauseContainer, state, cause, "cannot pause")

    async def unpause(self, state: ContainerState, cause: Cause) -> None:
        await self._change_freezer(c.UnpauseContainer, state, cause, "Cannot unpause")

    async def _change_freezer(
        self,
        command_type: type[c.PauseContainer | c.UnpauseContainer],
        state: ContainerState,
        cause: Cause,
        error_prefix: str,
    ) -> None:
        store = self._store
        container_id = state.container_id
        if not self._settings.config.can_pause:
            raise Rejected(Reason.NOT_IMPLEMENTED, "an engine without cgroups cannot pause containers")
        before = await wait_until_settled(store, container_id, pauses=True)
        command = command_type(container_id=container_id, at=store.clock.now_ns())
        await store.log.execute(command, cause=cause)
        after = await self._outcome(container_id, lambda now: now.status not in (Status.PAUSING, Status.UNPAUSING))
        if after.freeze_failures > before.freeze_failures:
            raise Rejected(Reason.SYSTEM, f"{error_prefix} container {container_id}: {after.freeze_error}")

    async def rename(self, reference: str, name: str, cause: Cause) -> None:
        if not name:
            raise Rejected(Reason.INVALID, "Neither old nor new names may be empty")
        container_id = self.find(reference).container_id
        with prefixed(NEW_NAME_REFUSED):
            name = checked_name("/" + name.removeprefix("/"))  # moby's message has the slash
        await self._removal_delay.release_name(name)
        commands = transactions.rename(self._store.newest(container_id), name)
        with prefixed(NEW_NAME_REFUSED, NameInUseError):
            await self._store.log.execute(*commands, cause=cause)

    def network_owner(self, container_id: str) -> str:
        """Return the id of the container whose network namespace this one uses; "" if there is no such container."""
        state = self._store.views.containers.get(container_id)
        return self._store.views.containers.network_owner(state) if state else ""

    async def update(
        self,
        state: ContainerState,
        resources: Resources | None,
        policy: RestartPolicy | None,
        cause: Cause,
        *,
        egress: str = "",
    ) -> None:
        """Change a container's resource limits and restart policy, or the destinations it may connect to (`egress`).

        For a running container, this waits until the kernel has applied the change. Updates of one container run one at
        a time, as in moby. If the kernel refuses new limits, the container's configuration stays as it was.
        """
        container_id = state.container_id
        while True:
            await self._outcome(container_id, lambda now: now.updating is None and not now.starting)
            command = c.UpdateContainer(
                container_id=container_id,
                at=self._store.clock.now_ns(),
                resources=resources,
                restart_policy=policy,
                egress=egress,
            )
            try:
                committed = await self._store.log.execute(command, cause=cause)
            except UpdateInProgressError:
                continue
            for recorded in committed.recorded:
                if isinstance(recorded.event, e.ContainerUpdateRequested):
                    await self._wait_for_update(container_id, recorded.event.number)
            return

    async def _wait_for_update(self, container_id: ContainerID, number: int) -> None:
        after = await self._outcome(container_id, lambda now: now.updating is None or now.updates > number)
        if after.failed_update == number:
            raise Rejected(Reason.SYSTEM, f"Cannot update container {container_id}: {after.update_error}")

    # -- remove --------------------------------------------------------------------------------------------------------

    async def remove(
        self,
        state: ContainerState,
        cause: Cause,
        *,
        force: bool,
        volumes: bool,
        prune_check: Callable[[], None] | None = None,
        requester: Cause | None = None,
    ) -> None:
        """Remove a container, and wait until that is done.

        With `force` a running container is killed, and with `volumes` its anonymous volumes are removed too.

        A prune passes `Claims.guard` as `prune_check`. That check runs in the commit, and replaces the usual refusal to
        remove a protected container. If an upgrade or a rollback removes the container, `requester` is the user's
        request, to which `docker undo` attributes the removal.
        """
        store = self._store
        container_id = state.container_id
        terms = await self._retention.terms_for(requester or cause, (ObjectKind.CONTAINER, container_id))

        async def request(settled: ContainerState) -> None:
            command = c.RemoveContainer(
                container_id=container_id,
                at=store.clock.now_ns(),
                force=force,
                volumes=volumes,
                overrides_protection=prune_check is not None,
            )
            kept = keeping.container(terms, settled, store.views, store.requester(cause))
            await store.log.execute(*kept, command, cause=cause, check=prune_check)

        if not store.newest(container_id).removes_itself:
            await self._when_settled(container_id, request, pauses=True)
        error_prefix = f'cannot remove container "{state.name}": could not kill container: '
        await self._wait_for_exit(store.newest(container_id), error_prefix)
        await self.wait_for_removal(container_id)

    async def would_keep_files(self, state: ContainerState, cause: Cause) -> bool:
        """Return whether the container's files would be kept for `docker undo` if it were removed now."""
        terms = await self._retention.terms_for(cause, (ObjectKind.CONTAINER, state.container_id))
        return keeping.keeps_files(keeping.container(terms, state, self._store.views))

    async def wait_for_removal(self, container_id: ContainerID) -> ContainerState:
        """Wait until a removal that has begun is complete. Raises StuckError."""
        self._removal_delay.skip(container_id)
        return await self._outcome(container_id, lambda state: state.status in (Status.REMOVED, Status.ABSENT))

    async def unlink(self, name: str, cause: Cause) -> None:
        """Remove a legacy link between two containers, as in `docker rm --link web/db`. Both containers stay."""
        owner_name, _, alias = name.strip("/").partition("/")
        if not alias:
            raise Rejected(Reason.SYSTEM, "Conflict, cannot remove the default link name of the container")
        command = c.UnlinkContainer(container_id=self.find(owner_name).container_id, alias=alias)
        await self._store.log.execute(command, cause=cause)

    # -- waiting -------------------------------------------------------------------------------------------------------

    async def _when_settled(
        self, container_id: ContainerID, request: Callable[[ContainerState], Awaitable[None]], *, pauses: bool = False
    ) -> ContainerState:
        """Make a request when no start is in progress, and return the state on which it was decided.

        It is repeated if the restart policy has just started the container, which is frequent in a crash loop.
        """
        while True:
            state = await wait_until_settled(self._store, container_id, pauses=pauses)
            try:
                await request(state)
            except Rejected:
                if self._store.newest(container_id).run == state.run:
                    raise
            else:
                return state

    async def _outcome(
        self, container_id: ContainerID, predicate: Callable[[ContainerState], object]
    ) -> ContainerState:
        return await self._store.pump.outcome(CONTAINER, container_id, predicate)
