"""What clients do with the process of a container: attach to its stdio, resize its terminal, list its processes.

Source: moby daemon/attach.go.
"""

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.drivers.interfaces.host import ProcessTable
from engine.drivers.interfaces.logs import BeforeLastRead
from engine.drivers.interfaces.runtime import Meter, StreamEnd
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.container.notes import note
from engine.reactors.container.output.console import AttachOptions, Consoles

SendBacklog = Callable[[BeforeLastRead | None], Awaitable[None]]
"""Sends the output that a container has logged; see `Logs.read` for its argument."""


class ContainerConsole:
    """Attaches clients to containers. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, consoles: Consoles, meter: Meter, process_table: ProcessTable) -> None:
        self._store = store
        self._consoles = consoles
        self._meter = meter
        self._process_table = process_table
        self._waits: dict[trio.CancelScope, tuple[str, str]] = {}

    def find_attachable(self, name: str) -> ContainerState:
        state = self._store.views.containers.find(name)
        if state.status is Status.PAUSED:
            raise Rejected(Reason.CONFLICT, f"container {name} is paused, unpause the container before attach")
        if state.status is Status.RESTARTING:
            raise Rejected(Reason.CONFLICT, f"container {name} is restarting, wait until the container is running")
        return state

    async def record_attach(self, state: ContainerState, cause: Cause) -> None:
        await note(self._store, state.container_id, cause, "attach")

    async def attach(
        self,
        state: ContainerState,
        options: AttachOptions,
        fd: int,
        cause: Cause,
        early_input: bytes = b"",
        send_backlog: SendBacklog | None = None,
    ) -> StreamEnd:
        """Attach a socket to a container's stdio, and return why the attachment has ended (see `StreamEnd`).

        If the process has ended, this returns only when the exit is in the log. Otherwise the client's next request,
        such as `inspect` or `network rm`, could still find the container running. `early_input` is the input that was
        already read from the socket. With `send_backlog`, the stream continues exactly where the log ends.
        """
        end = StreamEnd(reason="aborted")
        async with trio.open_nursery() as nursery:
            is_attached = trio.Event()
            if send_backlog is not None:
                pause = partial(nursery.start, self._pause_output, state, is_attached)
                if state.alive:
                    await send_backlog(pause)
                else:  # It could start, and even end, while the backlog is sent.
                    await pause()
                    await send_backlog(None)
            nursery.start_soon(self._cancel_without_process, state, nursery.cancel_scope)
            end = await self._copy(state, options, fd, cause, early_input, is_attached.set if send_backlog else None)
            nursery.cancel_scope.cancel()
        return end

    async def _pause_output(self, state: ContainerState, until: trio.Event, task_status: trio.TaskStatus[None]) -> None:
        async with self._consoles.paused(state.container_id, state.run if state.alive else 0):
            task_status.started()
            await until.wait()

    @contextmanager
    def cancelled_by_cut(self, state: ContainerState, cause: Cause) -> Iterator[trio.CancelScope]:
        """Cancel a client's wait for a container if that client's stream of the container's terminal is cut.

        A terminal's stream has no frame for an error, so only the wait can make the client fail.
        """
        with trio.CancelScope() as scope:
            self._waits[scope] = (state.container_id, cause.actor)
            try:
                yield scope
            finally:
                del self._waits[scope]

    async def _copy(
        self,
        state: ContainerState,
        options: AttachOptions,
        fd: int,
        cause: Cause,
        early_input: bytes,
        registered: Callable[[], None] | None,
    ) -> StreamEnd:
        store = self._store
        container_id = state.container_id
        current_run = state.run if state.alive else 0
        end = await self._consoles.attach(container_id, current_run, options, fd, early_input, registered)
        if end.reason == "cut" and not options.multiplexed:
            for scope, waiter in self._waits.items():
                if waiter == (container_id, cause.actor):
                    scope.cancel()
        if end.reason == "detached":
            await note(store, container_id, cause, "detach")
        if end.reason in ("eof", "aborted"):
            run = end.run or current_run or store.newest(container_id).run
            await store.pump.until(
                CONTAINER, container_id, lambda now: now.run > run or (now.settled_runs >= run and not now.alive)
            )
        return end

    async def _cancel_without_process(self, state: ContainerState, scope: trio.CancelScope) -> None:
        """End the attachment if the next start fails, or if the container is removed before it.

        The copier learns of neither.
        """

        def gets_no_process(now: ContainerState) -> bool:
            is_removed = now.status is Status.REMOVED and now.settled_runs == state.settled_runs and not state.alive
            return is_removed or now.failed_run == state.settled_runs + 1

        if gets_no_process(await self._store.pump.until(CONTAINER, state.container_id, gets_no_process)):
            scope.cancel()

    async def resize(self, state: ContainerState, height: int, width: int, cause: Cause) -> None:
        _check_running(state)
        await self._consoles.resize(state.container_id, height, width)
        await note(self._store, state.container_id, cause, "resize", height=str(height), width=str(width))

    async def top(self, state: ContainerState, ps_arguments: str, cause: Cause) -> Mapping[str, object]:
        """Return the rows of `ps` for the container's processes."""
        if state.status is Status.RESTARTING:
            message = f"Container {state.container_id} is restarting, wait until the container is running"
            raise Rejected(Reason.CONFLICT, message)
        _check_running(state)
        pids = await self._meter.processes(state.container_id)
        processes = await self._process_table.rows(ps_arguments, pids)
        await note(self._store, state.container_id, cause, "top")
        return processes


def _check_running(state: ContainerState) -> None:
    if not state.alive:
        raise Rejected(Reason.CONFLICT, f"container {state.container_id} is not running")
