"""Warns in advance of named volumes that `docker undo` could not restore after a removal, such as large ones."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial

import trio

from engine.config.disk import limit_bytes
from engine.drivers.interfaces.storage import DiskSpace
from engine.drivers.interfaces.volume import VolumeReader
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError
from engine.operations.disk.alarm import PAUSE_FACTOR, PAUSE_S_MIN
from engine.operations.disk.watch import DiskWatch
from engine.planning.undo.forecast import endangered_volumes, unkept_volume_warnings
from engine.projections.views import Views
from engine.reactors.retention import RetentionPolicy

START_DELAY_S = 60.0
"""The first measurement waits, so that it does not slow down the containers that start at a boot."""
MARGIN_SHARE_MIN = 0.01


class VolumeSizeWatch:
    """Tracks which named volumes are larger than `max-size`, the limit on the data that is kept for `docker undo`.

    Measuring reads whole directory trees, which is too slow for `docker info`, so it runs in the background. To avoid
    needless work, this class adds up how much the disk's free space changes, in either direction. It measures again
    only when that sum is so large that a volume may have crossed the limit.
    """

    def __init__(self, views: Views, retention: RetentionPolicy, watch: DiskWatch, volumes: VolumeReader) -> None:
        self._views = views
        self._config = retention.config
        self._min_free = retention.min_free
        self._volumes = volumes
        self._watch = watch
        self._retention = retention
        self._own_disk: DiskSpace | None = None
        """The latest reading of the volumes' file system, if that is not the data root's."""
        self._sizes: Mapping[tuple[str, int], int] = {}
        """Bytes by a volume's name and time of creation, which an undo preserves."""
        self._margin_bytes = 0.0

    def warnings(self) -> Iterator[str]:
        """Yield the warnings of `docker info` about volumes that `docker undo` could not keep.

        They are based on the last measurement, so this does not read the disk.
        """
        if self._config.enabled and (disk := self._own_disk or self._watch.disk) is not None:
            volumes = endangered_volumes(self._views)
            sizes = {state.name: self._sizes.get((state.name, state.created_at), 0) for state in volumes}
            yield from unkept_volume_warnings(volumes, sizes, self._config.max_size, self._min_free, disk)

    async def run(self, _after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Measure the volumes again whenever the disk's free space has changed enough, until cancelled."""
        async with trio.open_nursery() as nursery:
            if self._config.enabled:
                run_forever(nursery, "sizes of volumes", self._measure_forever)
            task_status.started()

    async def _measure_forever(self) -> None:
        if len(self._views.volumes):
            await trio.sleep(START_DELAY_S)
        disk = await self._next_reading()
        while True:
            began = trio.current_time()
            await log_failure(partial(self._measure, disk), "cannot measure volumes")
            next_at = began + max(PAUSE_S_MIN, PAUSE_FACTOR * (trio.current_time() - began))
            while self._margin_bytes >= 0 or trio.current_time() < next_at:
                previous, disk = disk, await self._next_reading()
                self._margin_bytes -= abs(disk.free - previous.free)

    async def _next_reading(self) -> DiskSpace:
        root_disk = await self._watch.next_reading()
        with suppress(DriverError):  # The last reading stays.
            disk = await self._retention.disk_of_volumes()
            self._own_disk = disk if disk.file_system else None
        return self._own_disk or root_disk

    async def _measure(self, disk: DiskSpace) -> None:
        limit = limit_bytes(self._config.max_size, disk.total)
        used_bytes = disk.total - disk.free
        volumes = {state.name: state for state in self._views.volumes if not state.anonymous}
        if volumes and used_bytes <= limit:
            self._sizes, self._margin_bytes = {}, limit - used_bytes
            return
        sizes = await self._volumes.usages(list(volumes), allocated=True)
        self._sizes = {(name, volumes[name].created_at): size for name, size in sizes.items()}
        nearest_bytes = min(abs(limit - size) for size in (0, *sizes.values()))
        self._margin_bytes = max(nearest_bytes, MARGIN_SHARE_MIN * disk.total)
