"""What clients do with the process of a container: attach to its stdio, resize its terminal, list its processes.

Source: moby daemon/attach.go.
"""

from collections.abc import Mapping

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.drivers.interfaces.host import ProcessTable
from engine.drivers.interfaces.runtime import Meter, StreamEnd
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.container.notes import note
from engine.reactors.container.output.console import AttachOptions, Consoles


class ContainerConsole:
    """Attaches clients to containers. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, consoles: Consoles, meter: Meter, process_table: ProcessTable) -> None:
        self._store = store
        self._consoles = consoles
        self._meter = meter
        self._process_table = process_table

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
        self, state: ContainerState, options: AttachOptions, fd: int, cause: Cause, early_input: bytes = b""
    ) -> StreamEnd:
        """Attach a socket to a container's stdio, and return why the attachment has ended (see `StreamEnd`).

        If the process has ended, this returns only when the exit is in the log. Otherwise the client's next request,
        such as `inspect` or `network rm`, could still find the container running. `early_input` is the input that was
        already read from the socket.
        """
        end = StreamEnd(reason="aborted")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._cancel_without_process, state, nursery.cancel_scope)
            end = await self._copy(state, options, fd, cause, early_input)
            nursery.cancel_scope.cancel()
        return end

    async def _copy(
        self, state: ContainerState, options: AttachOptions, fd: int, cause: Cause, early_input: bytes
    ) -> StreamEnd:
        store = self._store
        container_id = state.container_id
        current_run = state.run if state.alive else 0
        end = await self._consoles.attach(container_id, current_run, options, fd, early_input)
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
