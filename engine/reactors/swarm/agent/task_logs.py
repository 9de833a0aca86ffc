"""A node's side of `docker service logs`: sends the lines of its tasks' containers to the manager that asked."""

from __future__ import annotations

import contextlib
import datetime
import itertools
from collections.abc import Collection
from functools import partial

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.log_options import reads_from_cache
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.logging.files import log_file
from engine.aggregates.values.swarm.service import TaskID
from engine.concurrency.waiting import Notifier, until_first
from engine.drivers.interfaces.logs import ALL_LINES, LogEntry, LogQuery
from engine.errors import DriverError
from engine.operations.context import EngineContext
from engine.peers.frames import Frames, LogsRequest
from engine.peers.task_frames import RECEIPT, LogLines
from engine.planning.swarm.assignment.containers import SERVICE_LABEL, task_of

BATCH_LENGTH = 100_000
"""Characters in one frame, well below what a worker may send."""


class TaskLogs:
    """One subscription. changed: notified when containers have changed."""

    def __init__(self, context: EngineContext, wanted: LogsRequest, frames: Frames, changed: Notifier) -> None:
        self._context = context
        self._wanted = wanted
        self._frames = frames
        self._changed = changed
        self._sending = trio.Lock()
        self._receipt = Notifier()

    async def run(self) -> None:
        """Until all is sent, or the manager closes the connection. Raises PeerGone."""
        await until_first(self._send_all, self._take_receipts)

    async def _take_receipts(self) -> None:
        while await self._frames.receive(RECEIPT):
            self._receipt.notify()

    async def _send_all(self) -> None:
        wanted, query = self._wanted, self._wanted.query
        begun: Collection[str] = ()
        async with trio.open_nursery() as nursery:
            while True:
                changed = self._changed.next
                found = {
                    task_id: each
                    for each in self._context.views.containers
                    if each.has_been_started and (each.config.labels or {}).get(SERVICE_LABEL) == wanted.service_id
                    if (task_id := task_of(each)) and wanted.task_id in ("", task_id)
                }
                for task_id, container in found.items():
                    if not query.follow:
                        await self._send_log(task_id, container, query)
                    elif task_id not in begun:
                        nursery.start_soon(self._send_log, task_id, container, query)
                if not query.follow:
                    break
                begun, query = found.keys(), replace(query, tail=ALL_LINES)  # All lines of a later task are new.
                await changed.wait()
        await self._frames.send(None)

    async def _send_log(self, task_id: TaskID, container: ContainerState, query: LogQuery) -> None:
        ports, config, key = self._context.drivers, container.host.log_config, container.container_id
        log = log_file(config.type, cached=reads_from_cache(config), folder=ports.folders.path(key), container_id=key)
        if log is None:
            await self._send(
                LogLines(task_id, error=f"task {task_id}: configured logging driver does not support reading")
            )
            return
        with contextlib.suppress(KeyError, ValueError):  # It is the first time, or the log has no valid times.
            last_us = round(datetime.datetime.fromisoformat(self._wanted.resume[task_id]).timestamp() * 1e6)
            query = replace(query, tail=ALL_LINES, since_ns=(last_us + 1) * 1000)
        ended = partial(self._context.pump.until, CONTAINER, key, lambda now: not now.alive)
        try:
            async with contextlib.aclosing(
                ports.logs.read(log, query, render=partial(_batches, task_id), ended=ended)
            ) as reading:
                async for batches in reading:
                    for batch in batches:
                        await self._send(batch)
        except DriverError as error:
            await self._send(LogLines(task_id, error=f"task {task_id}: {error.message}"))

    async def _send(self, batch: LogLines) -> None:
        async with self._sending:
            receipt = self._receipt.next
            await self._frames.send(batch)
            await receipt.wait()


def _batches(task_id: TaskID, entries: list[LogEntry]) -> list[LogLines]:
    ends = itertools.accumulate(len(entry.log) + len(entry.time) + len(str(entry.attrs)) for entry in entries)
    groups = itertools.groupby(zip(ends, entries, strict=True), lambda pair: pair[0] // BATCH_LENGTH)
    return [
        LogLines(task_id, tuple((each.log, each.stream, each.time, each.attrs) for _, each in group))
        for _, group in groups
    ]
