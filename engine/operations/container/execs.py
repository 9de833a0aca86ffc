"""Execs: additional processes in running containers. Source: moby daemon/exec.go."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Protocol

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.container.commands import RequireRunning
from engine.aggregates.container.egress_rules import check_privileged_exec
from engine.aggregates.container.exec import CreateExec, ExecSpec, ExecState, ExecStatus, KillExec, StartExec
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.rules import check_environment
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.values.container import console
from engine.aggregates.values.ids import ExecID
from engine.aggregates.values.labels import ON_EXEC_DISCONNECT_LABEL
from engine.drivers.interfaces.runtime import CUT_MESSAGE
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.container.notes import note
from engine.planning.container.detach_keys import parse_detach_keys
from engine.reactors.container.execs.reactor import ExecReactor
from engine.reactors.container.networking.legacy_links import LegacyLinks
from engine.reactors.container.oci_process import ProcessSpecs
from engine.reactors.container.output.console import Consoles
from engine.reactors.volume.freezing import wait_if_paused_by_snapshot

RESIZE_WAIT_S = 10.0
"""How long a resize waits until the process exists. Source: moby daemon/resize.go."""


class AlreadyStarted(Rejected):
    """An exec is started a second time."""


class ExecClient(Protocol):
    """The connection of a client that is attached to an exec."""

    early_input: bytes

    @property
    def fd(self) -> int: ...

    def finish(self) -> None:
        """Show the client the end of the output."""
        ...

    def abandon(self) -> None:
        """Let go of the client's connection without signalling the end of the output.

        This is for a stream that has not ended in an orderly way (`StreamEnd`). Either the process that copies the
        output still serves the client without the engine, or that process has died.
        """
        ...


class ExecOperations:
    """Creates, starts and inspects execs. Methods raise Rejected and DriverError."""

    def __init__(
        self,
        store: StateStore,
        consoles: Consoles,
        legacy_links: LegacyLinks,
        processes: ProcessSpecs,
        reactor: ExecReactor,
    ) -> None:
        self._store = store
        self._reactor = reactor
        self._repeats = reactor.repeats
        self._consoles = consoles
        self._processes = processes
        self._legacy_links = legacy_links
        self._accepted: set[ExecID] = set()
        """Execs with a request to start them in progress. Its client may have the 101 before the log has the start."""
        self._cut: set[str] = set()
        self._ending: set[ExecID] = set()
        """Execs whose output has ended, while their exit may not be in the log yet."""

    async def create(
        self, container: str, spec: ExecSpec, cmd: Sequence[str], env: Sequence[str], cause: Cause
    ) -> ExecID:
        """Create an exec. If the spec has no user or no working directory, that of the container is used.

        Raises:
            Rejected: INVALID without a command, CONFLICT if the container is not running, SYSTEM if the target of one
                of its `--link` options is not running.
            DriverError: The user is unknown in the container.
        """
        if not cmd:
            raise Rejected(Reason.INVALID, "No exec command specified")
        store = self._store
        state = store.views.containers.find(container)
        env = tuple(filter(None, env))  # moby takes an empty entry for the removal of a variable without a name.
        check_environment(env)
        if spec.privileged:
            check_privileged_exec(state.host, lambda other: store.container(other).host)
        require_running = RequireRunning(container_id=state.container_id, requested_name=container)
        await wait_if_paused_by_snapshot(store, state.container_id)
        # Checked before encrypting, which would create a new key for a removed container, and again with the exec.
        await store.log.execute(require_running, cause=cause)
        parse_detach_keys(spec.detach_keys, "escape")
        self._legacy_links.check(state, state.endpoints)
        if spec.user:
            await self._processes.identity_of_exec(state, spec)
        console.check_size((spec.height, spec.width))
        user = spec.user or state.config.user
        working_dir = spec.working_dir or state.config.working_dir
        secret = msgspec.json.encode({"cmd": cmd, "env": env})
        command = CreateExec(
            exec_id=ExecID(store.entropy.hex_id()),
            at=store.clock.now_ns(),
            container_id=state.container_id,
            spec=replace(spec, user=user, working_dir=working_dir),
            secret=await store.vault.encrypt(f"container:{state.container_id}", secret),
            entrypoint=cmd[0],
            run=store.newest(state.container_id).run,
        )
        await wait_if_paused_by_snapshot(store, state.container_id)
        await self._repeats.create(command, secret, require_running, cause)
        return command.exec_id

    def find(self, exec_id: str) -> ExecState:
        """Find an exec by its id, or by a unique prefix."""
        return self._repeats.find(exec_id)

    @asynccontextmanager
    async def starting(self, exec_id: str) -> AsyncIterator[ExecState]:
        """Check that an exec can be started, and keep others from starting it during the block.

        Raises:
            AlreadyStarted: It runs or has run, and its container is running.
            Rejected: It is unknown, or its container is stopped or paused.
        """
        await wait_if_paused_by_snapshot(self._store, self._repeats.find(exec_id).container_id)
        state = self._repeats.find(exec_id)
        self._check_startable(state)
        self._accepted.add(state.exec_id)
        try:
            yield state
        finally:
            self._accepted.discard(state.exec_id)

    def _check_startable(self, state: ExecState) -> None:
        container = self._store.views.containers.get(state.container_id)
        if container is None:
            raise Rejected(Reason.NOT_FOUND, f"No such container: {state.exec_id}")
        has_exited = state.status is ExecStatus.EXITED
        # When a container stops, moby forgets those of its execs that have not ended.
        if not has_exited and not (container.alive and state.is_of_run(container.run)):
            raise Rejected(Reason.NOT_FOUND, f"No such exec instance: {state.exec_id}")
        if not container.alive:
            raise Rejected(Reason.CONFLICT, f"container {state.container_id} is not running")
        if container.status is Status.PAUSED:
            message = f"Container {state.container_id} is paused, unpause the container before exec"
            raise Rejected(Reason.CONFLICT, message)
        if has_exited:
            raise AlreadyStarted(Reason.CONFLICT, f"exec command {state.exec_id} has already run")
        if self.is_running(state):
            raise AlreadyStarted(Reason.CONFLICT, f"exec command {state.exec_id} is already running")

    async def start_detached(self, command: StartExec, cause: Cause) -> None:
        """Start an exec, and wait until it runs."""
        after = await self._start(command, cause)
        if after.error:
            raise Rejected(Reason.INVALID if after.exit_code in (126, 127) else Reason.SYSTEM, after.error)

    async def run_attached(
        self,
        state: ExecState,
        command: StartExec,
        client: ExecClient,
        send_error: Callable[[str], Awaitable[None]],
        cause: Cause,
    ) -> None:
        """Attach the client, start the exec, and return when the client has left or the exit is in the log.

        It also returns if the start fails, or the process that copies the output dies. Without an attached stream, it
        returns when the exec has started, as dockerd does.

        Args:
            state: The exec, as `starting` yields it.
            command: The request to start. Its `tty` decides whether the client gets a raw or a multiplexed stream,
                whether or not the process has a terminal. A raw stream has no separate standard error (moby
                daemon/server/router/container/exec.go).
            client: Attached before the process starts, so that it gets all output.
            send_error: Tells the client why the start has failed.
            cause: Who starts the exec.
        """
        async with trio.open_nursery() as nursery:
            if state.spec.attach_stdin or state.spec.attach_stdout or state.spec.attach_stderr:
                await nursery.start(self._attach, state, command.tty, client, cause, name="exec attach")
            after = await self._start(command, cause)
            if after.error:
                nursery.cancel_scope.cancel()
                with trio.CancelScope(shield=True):
                    await send_error(after.error)

    async def _start(self, command: StartExec, cause: Cause) -> ExecState:
        await self._reactor.request_start(command, cause)
        return await self._wait_for_start(command.exec_id)

    async def _attach(
        self, state: ExecState, is_raw: bool, client: ExecClient, cause: Cause, task_status: trio.TaskStatus[None]
    ) -> None:
        end = await self._consoles.attach_exec(state, client.fd, client.early_input, task_status.started, is_raw=is_raw)
        if not end.is_orderly:
            client.abandon()
        if end.reason == "cut" and is_raw:
            self._cut.add(state.exec_id)
        if end.reason == "detached":
            await self._wait_for_start(state.exec_id)  # so that `/events` shows the start first
            await note(self._store, state.container_id, cause, "exec_detach", execID=state.exec_id)
        labels = self._store.container(state.container_id).config.labels or {}
        if end.reason in ("gone", "cut") and labels.get(ON_EXEC_DISCONNECT_LABEL) == "kill":
            await self._wait_for_start(state.exec_id)
            await self._repeats.move_to_log(state.exec_id)
            with suppress(Rejected):  # It has ended by itself.
                await self._store.log.execute(KillExec(exec_id=state.exec_id), cause=cause)
        if end.reason in ("eof", "lost"):  # An exec is lost with its supervisor, and gets an exit code for that.
            self._ending.add(state.exec_id)
            try:
                if end.is_orderly:
                    client.finish()
                await self._wait_for_exit(state.exec_id)
            finally:
                self._ending.discard(state.exec_id)

    async def kill(self, exec_id: str, cause: Cause) -> None:
        """Kill an exec and its descendants, and wait for its exit.

        Raises:
            Rejected: CONFLICT if it does not run, or if its container is paused.
        """
        state = self._repeats.find(exec_id)
        if self.is_running(state):
            await self._wait_for_start(state.exec_id)
            await self._repeats.move_to_log(state.exec_id)
        name = self._store.container(state.container_id).name
        require_running = RequireRunning(container_id=state.container_id, requested_name=name)
        await self._store.log.execute(KillExec(exec_id=state.exec_id), require_running, cause=cause)
        await self._wait_for_exit(state.exec_id)

    async def resize(self, exec_id: str, height: int, width: int) -> None:
        state = self._repeats.find(exec_id)
        if state.status is ExecStatus.CREATED and state.exec_id not in self._accepted:
            raise Rejected(Reason.INVALID, f"exec {exec_id} is not running")
        with trio.move_on_after(RESIZE_WAIT_S):
            state = await self._wait_for_start(state.exec_id)
        if state.status is not ExecStatus.RUNNING:
            raise Rejected(Reason.CONFLICT, f"exec {exec_id} is not running")
        await self._consoles.resize(state.container_id, height, width, exec_id=state.exec_id)

    async def inspect(self, exec_id: str) -> ExecState:
        """Return the state of an exec.

        If the attached client has seen the end of the output, this first waits until the exit code is recorded.

        Raises:
            Rejected: Once after the stream of its terminal was cut, because that has no frame for an error.
        """
        state = self._repeats.find(exec_id)
        if state.exec_id in self._cut:
            self._cut.remove(state.exec_id)
            raise Rejected(Reason.SYSTEM, CUT_MESSAGE)
        if state.exec_id in self._ending:
            await self._wait_for_exit(state.exec_id)
            state = self._repeats.find(exec_id)
        if self._store.views.containers.get(state.container_id) is None:
            raise Rejected(Reason.NOT_FOUND, f"No such exec instance: {state.exec_id}")
        return state

    def unfinished(self, container: ContainerState) -> list[ExecID]:
        """Return the execs of a container's current run that have not ended, oldest first."""
        states = self._repeats.unfinished(container.container_id) if container.alive else ()
        return [state.exec_id for state in states if state.is_of_run(container.run)]

    def is_running(self, state: ExecState) -> bool:
        """Return whether an exec counts as running, which it does as soon as its start is requested, as in moby.

        The log alone would be too late: a client may get output before the start is recorded.
        """
        if state.status in (ExecStatus.STARTING, ExecStatus.RUNNING):
            return True
        return state.exec_id in self._accepted and state.status is not ExecStatus.EXITED

    def command_line(self, state: ExecState) -> list[str]:
        if state.secret is None:
            return [state.entrypoint]
        return list(msgspec.json.decode(self._store.vault.decrypt(state.secret))["cmd"])

    async def _wait_for_start(self, exec_id: ExecID) -> ExecState:
        return await self._repeats.outcome(exec_id, lambda now: now.settled)

    async def _wait_for_exit(self, exec_id: ExecID) -> None:
        await self._repeats.outcome(exec_id, lambda now: now.status in (ExecStatus.EXITED, ExecStatus.REMOVED))
