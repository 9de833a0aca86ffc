"""`docker logs`: reads what a container has written, and follows what it writes."""

from collections.abc import AsyncIterator, Callable
from contextlib import aclosing

import trio

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.logging.files import LogFile
from engine.aggregates.values.protection import NOMAD_LABEL
from engine.drivers.interfaces.logs import BeforeLastRead, LogEntry, LogQuery, Logs
from engine.drivers.interfaces.storage import FolderReader
from engine.eventlog.store import StateStore
from engine.lib.concurrency.quotas import Charge
from engine.lib.errors import Reason, Rejected
from engine.planning.container.status import is_stopped
from engine.reactors.container.output.log_plugins import LogPlugins
from engine.reactors.container.output.log_spec import readable_log
from engine.reactors.container.removal_delay import RemovalDelay
from engine.reactors.placements import Placements

RenderEntries = Callable[[list[LogEntry]], bytes]

NOMAD_READER_S = 0.25


async def wait_for_log_reader(state: ContainerState) -> None:
    """Delay the `stop` of an exited task of Nomad, so that the task's output is not lost.

    Nomad ends its reader as soon as `wait`, `inspect` and `stop` have answered, and for a short task the reader has
    only just started then. The end of our response would come too early: the reader inspects the container before it
    copies the lines. No request shows that it is done, so this waits for a fixed time.
    """
    if state.status is Status.EXITED and NOMAD_LABEL in (state.config.labels or {}):
        await trio.sleep(NOMAD_READER_S)


class ContainerLogs:
    """Reads the logs of containers, from their files or their log plugins."""

    def __init__(
        self,
        store: StateStore,
        logs: Logs,
        folders: FolderReader,
        plugins: LogPlugins,
        removal_delay: RemovalDelay,
        placements: Placements,
    ) -> None:
        self._placements = placements
        self._store = store
        self._logs = logs
        self._folders = folders
        self._plugins = plugins
        self._removal_delay = removal_delay

    async def open(
        self, state: ContainerState, query: LogQuery, render: RenderEntries, charge: Charge | None
    ) -> AsyncIterator[bytes]:
        """Open a log, and return its rendered lines. A log file stays readable if the container is then removed.

        `charge` accounts for the memory of lines that the client has not read yet. A chunk may be empty.

        Raises:
            Rejected: The container is being removed, or its log driver cannot be read.
            MissingDiskError: The disk with the log files is missing.
        """
        if state.status is Status.REMOVING and not self._removal_delay.is_delayed(state):
            raise Rejected(Reason.CONFLICT, "can not get logs from container which is dead or marked for removal")
        file = self._file(state)
        if file is None:
            chunks = self._read_plugin(state, query, render)
        else:
            await self._placements.require([DataFolder.CONTAINERS])
            chunks = self._read_file(state, file, query, render, charge)
        await anext(chunks)
        return chunks

    async def backlog(
        self,
        state: ContainerState,
        query: LogQuery,
        render: RenderEntries,
        charge: Charge | None,
        before_last_read: BeforeLastRead | None,
    ) -> AsyncIterator[bytes]:
        """Yield the output that a container has logged so far, for `attach?logs=1`.

        This yields nothing if the log is not stored in a file.
        """
        file = self._file(state)
        if file is None:
            return
        chunks = self._logs.read(file, query, render=render, before_last_read=before_last_read, charge=charge)
        async with aclosing(chunks):
            async for chunk in chunks:
                if chunk:
                    yield chunk

    def _file(self, state: ContainerState) -> LogFile | None:
        return readable_log(state, self._folders.path(state.container_id))

    async def _read_file(
        self, state: ContainerState, file: LogFile, query: LogQuery, render: RenderEntries, charge: Charge | None
    ) -> AsyncIterator[bytes]:
        """Yield b"" when the log is open, then its lines until no more will be written."""

        async def until_stopped() -> None:
            await self._store.pump.until(CONTAINER, state.container_id, is_stopped)

        chunks = self._logs.read(file, query, render=render, ended=until_stopped, charge=charge)
        async with aclosing(chunks):
            await anext(chunks, None)
            yield b""
            async for chunk in chunks:
                yield chunk

    async def _read_plugin(self, state: ContainerState, query: LogQuery, render: RenderEntries) -> AsyncIterator[bytes]:
        batches = await self._plugins.read(state, query)
        if batches is None:
            raise Rejected(Reason.NOT_IMPLEMENTED, "configured logging driver does not support reading")
        async with aclosing(batches):
            yield b""
            async for batch in batches:
                if batch:
                    yield render(batch)
