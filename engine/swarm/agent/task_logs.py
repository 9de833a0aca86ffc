"""A node's side of `docker service logs`: sends the lines of its tasks' containers to the manager that asked."""

import contextlib
import datetime
import itertools
from collections.abc import Callable, Collection
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.log_options import reads_from_cache
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.logging.files import log_file
from engine.aggregates.values.swarm.service import TaskID
from engine.drivers.interfaces.logs import ALL_LINES, LogEntry, LogQuery, Logs
from engine.drivers.interfaces.storage import ContainerFolders
from engine.eventlog.store import StateStore
from engine.lib.concurrency.waiting import Notifier, until_first
from engine.lib.errors import DriverError
from engine.planning.swarm.assignment.containers import SERVICE_LABEL, task_of
from engine.raft.peers.frames import Frames, LogsRequest
from engine.raft.peers.task_frames import RECEIPT, LogLines

BATCH_LENGTH = 100_000
"""Characters in one frame, well below what a worker may send."""


class TaskLogs:
    """Sends the logs of one subscription.

    Args:
        changed: Notified when containers or assignments have changed.
        has_ended: Returns whether the swarm knows that a task has ended.
    """

    def __init__(
        self,
        store: StateStore,
        logs: Logs,
        folders: ContainerFolders,
        request: LogsRequest,
        frames: Frames,
        changed: Notifier,
        has_ended: Callable[[str], bool],
    ) -> None:
        self._store = store
        self._logs = logs
        self._folders = folders
        self._request = request
        self._frames = frames
        self._changed = changed
        self._has_ended = has_ended
        self._send_lock = trio.Lock()
        self._receipt = Notifier()

    async def run(self) -> None:
        """Run until all is sent, or the manager closes the connection. Raises PeerGone."""
        await until_first(self._send_all, self._take_receipts)

    async def _take_receipts(self) -> None:
        while await self._frames.receive(RECEIPT):
            self._receipt.notify()

    async def _send_all(self) -> None:
        request = self._request
        query = request.query
        followed: Collection[str] = ()
        async with trio.open_nursery() as nursery:
            while True:
                changed = self._changed.next
                containers = {
                    task_id: container
                    for container in self._store.views.containers
                    if container.has_been_started
                    and (container.config.labels or {}).get(SERVICE_LABEL) == request.service_id
                    if (task_id := task_of(container)) and request.task_id in ("", task_id)
                }
                for task_id, container in containers.items():
                    if not query.follow:
                        await self._send_log(task_id, container, query)
                    elif task_id not in followed:
                        nursery.start_soon(self._send_log, task_id, container, query)
                if not query.follow or self._has_ended(request.task_id):
                    break
                followed = containers.keys()
                query = replace(query, tail=ALL_LINES)  # All lines of a later task are new.
                await changed.wait()
        await self._frames.send(None)

    async def _send_log(self, task_id: TaskID, container: ContainerState, query: LogQuery) -> None:
        config = container.host.log_config
        key = container.container_id
        log = log_file(config.type, cached=reads_from_cache(config), folder=self._folders.path(key), container_id=key)
        if log is None:
            await self._send(
                LogLines(task_id, error=f"task {task_id}: configured logging driver does not support reading")
            )
            return
        with contextlib.suppress(KeyError, ValueError):  # It is the first time, or the log has no valid times.
            last_us = round(datetime.datetime.fromisoformat(self._request.resume[task_id]).timestamp() * 1e6)
            query = replace(query, tail=ALL_LINES, since_ns=(last_us + 1) * 1000)
        ended = partial(self._store.pump.until, CONTAINER, key, lambda now: not now.alive)
        try:
            async with contextlib.aclosing(
                self._logs.read(log, query, render=partial(_batches, task_id), ended=ended)
            ) as reading:
                async for batches in reading:
                    for batch in batches:
                        await self._send(batch)
        except DriverError as error:
            await self._send(LogLines(task_id, error=f"task {task_id}: {error.message}"))

    async def _send(self, batch: LogLines) -> None:
        async with self._send_lock:
            receipt = self._receipt.next
            await self._frames.send(batch)
            await receipt.wait()


def _batches(task_id: TaskID, entries: list[LogEntry]) -> list[LogLines]:
    ends = itertools.accumulate(len(entry.log) + len(entry.time) + len(str(entry.attrs)) for entry in entries)
    groups = itertools.groupby(zip(ends, entries, strict=True), lambda pair: pair[0] // BATCH_LENGTH)
    return [
        LogLines(task_id, tuple((_as_utf8(entry.log), entry.stream, entry.time, entry.attrs) for _, entry in group))
        for _, group in groups
    ]


def _as_utf8(line: str) -> str:
    """Replace escaped bytes by U+FFFD, because nodes exchange lines as text."""
    return line if line.isascii() else line.encode(errors="surrogateescape").decode(errors="replace")
