"""Records what takes most space when the disk of the data root runs full, so that `replay why` can name it later."""

from __future__ import annotations

import contextlib
import logging
import os
from pathlib import Path

import trio

from engine.aggregates.decider import Cause
from engine.aggregates.system.daemon import DiskUser, ReportDiskFilled
from engine.errors import DriverError
from engine.eventlog.disk_space import keep_reserve
from engine.operations.context import EngineContext
from engine.operations.disk_usage import Sizes
from engine.reactors.conditions.checks import low_space_bytes

logger = logging.getLogger("ishmael")
INTERVAL_S = 5.0
USERS_MAX = 3
CAUSE = Cause(actor="reactor:engine", correlation="disk")


async def watch_disk(context: EngineContext, sizes: Sizes) -> None:
    """Check the free space until cancelled. After an event, the next needs twice the threshold free in between."""
    is_recorded = False
    await trio.to_thread.run_sync(keep_reserve, Path(context.config.data_root))
    while True:
        await trio.sleep(INTERVAL_S)
        with contextlib.suppress(DriverError):  # the next round tries again
            disk = await context.drivers.build_trees.disk()
            threshold = low_space_bytes(disk.total)
            if disk.free < threshold and not is_recorded:
                await _record(context, sizes, disk.free)
                is_recorded = True
            elif disk.free > 2 * threshold and is_recorded:
                await trio.to_thread.run_sync(keep_reserve, Path(context.config.data_root))
                is_recorded = False


async def _record(context: EngineContext, sizes: Sizes, free_bytes: int) -> None:
    """Record the largest users of the disk. Raises DriverError."""
    now = context.clock.now_ns()
    users = [DiskUser(what=f"volume {state.name}", size=size) for state, size in await sizes.volumes()]
    for state, size in await sizes.containers():
        log_size = await trio.to_thread.run_sync(_size_of, context.drivers.folders.path(state.container_id))
        users.append(DiskUser(what=f"the files of container {state.name}", size=size))
        users.append(DiskUser(what=f"the log of container {state.name}", size=log_size))
    largest = sorted((user for user in users if user.size >= 1 << 20), key=lambda user: -user.size)[:USERS_MAX]
    report = ReportDiskFilled(engine_id=context.engine_id, at=now, free_bytes=free_bytes, largest=tuple(largest))
    await context.application.execute(report, cause=CAUSE)
    logger.warning("the disk of %s is nearly full; `replay why` names what takes most", context.config.data_root)


def _size_of(folder: str) -> int:
    """Return the bytes in a container's folder, which only the engine writes to. Blocking."""
    size = 0
    for directory, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(OSError):  # a log was rotated
                size += os.lstat(os.path.join(directory, name)).st_size
    return size
