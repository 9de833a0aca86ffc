"""Reads the free space of the data root at intervals, for all parts that react to it."""

import trio

from engine.config.disk import DiskConfig
from engine.drivers.interfaces.kept import KeptReader
from engine.drivers.interfaces.storage import DiskSpace
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError
from engine.projections.views import Views

INTERVAL_S_MIN = 0.1
IDLE_INTERVAL_S_MIN = 0.5
INTERVAL_S_MAX = 2.5
WRITE_BYTES_PER_S = 1 << 30
"""The disk is read again before a writer this fast can take half of the free space."""
IDLE_BYTES = 1 << 18
"""A disk is idle if it has lost less than this between two readings."""


class DiskWatch:
    """Polls the free space of the data root's disk, and holds the latest reading.

    Attributes:
        disk: None before the first reading.
        error: Why the last attempt failed, or "".
    """

    def __init__(self, views: Views, config: DiskConfig, files: KeptReader) -> None:
        self._views = views
        self._config = config
        self._files = files
        self._readings = Notifier()
        self.disk: DiskSpace | None = None
        self.error = ""

    async def run(self, _after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Poll the disk's free space until cancelled."""
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "disk watch", self._read_forever)
            task_status.started()

    async def next_reading(self) -> DiskSpace:
        """Wait for the next reading, and return it."""
        await self._readings.next.wait()
        assert self.disk is not None
        return self.disk

    async def _read_forever(self) -> None:
        while True:
            previous = self.disk
            try:
                self.disk = await self._files.disk()
            except DriverError as error:
                self.error = error.message
                await trio.sleep(INTERVAL_S_MAX)
            else:
                self.error = ""
                self._readings.notify()
                can_free = self._config.keep_free or len(self._views.kept)
                await trio.sleep(interval_s(previous or self.disk, self.disk) if can_free else INTERVAL_S_MAX)


def interval_s(previous: DiskSpace, current: DiskSpace) -> float:
    """Return the seconds until the next reading of the disk: the less space is free, the sooner.

    This applies only if `keep-free` is set or undo keeps something. Otherwise the caller uses INTERVAL_S_MAX.
    """
    shortest_s = IDLE_INTERVAL_S_MIN if previous.free - current.free < IDLE_BYTES else INTERVAL_S_MIN
    return min(max(current.free / 2 / WRITE_BYTES_PER_S, shortest_s), INTERVAL_S_MAX)
