"""The storage driver: its parts, and its background task.

Owns the order at the start (delete temporary files, repair layers) and the sweeper, a task for the root nursery.
"""

import logging
import secrets
from collections.abc import Callable
from functools import partial

import trio

from engine.aggregates.values.container.id_map import IdMap
from engine.drivers.interfaces.runtime import ConfirmPid
from engine.drivers.interfaces.storage import RootFilesystems
from engine.drivers.linux.sandbox.trees import Bind
from engine.drivers.linux.storage.builder.build_trees import LinuxBuildTrees
from engine.drivers.linux.storage.container.files import LinuxFiles
from engine.drivers.linux.storage.container.rootfs import LinuxRootFilesystems
from engine.drivers.linux.storage.container.vfs import VfsRootFilesystems
from engine.drivers.linux.storage.driver_choice import OVERLAY, VFS
from engine.drivers.linux.storage.image.archives import LinuxImageArchives
from engine.drivers.linux.storage.image.blobs import LinuxBlobStore
from engine.drivers.linux.storage.image.layers import LinuxLayerStore
from engine.drivers.linux.storage.kept import LinuxKeptFiles
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.storage.workers import EMPTY_DIRECTORY, EMPTY_TRASH, Workers
from engine.lib.concurrency.disk_thread import on_disk
from engine.lib.errors import DriverError, MissingDiskError

_logger = logging.getLogger(__name__)

SWEEP_INTERVAL_S = 5.0
"""The interval between checks of the trash. If it is empty, a check starts no worker."""
SWEEP_PATIENCE_S = 60.0
"""The maximum delay of sweeping while workers have tasks, because these need disk and CPU first (a pull after an
`rmi`)."""


class LinuxStorage:
    """The stores of one data root: `blobs`, `layers`, `rootfs`, `files`, `archives`, `build_trees`, `kept_files`.

    Args:
        data_root: Where everything is stored.
        parallel_unpacks: The number of heavy worker tasks that run at once.
        id_map: The mapping of the containers' user namespaces, if any.
        driver: The result of `driver_choice.storage_driver`.
        confirm_pid: See `LinuxFiles`.
        check_root: See `DataRootLayout`.
    """

    def __init__(
        self,
        data_root: str,
        *,
        parallel_unpacks: int = 2,
        id_map: IdMap | None = None,
        driver: str = OVERLAY,
        confirm_pid: ConfirmPid | None = None,
        check_root: Callable[[], None] = lambda: None,
    ) -> None:
        self.layout = DataRootLayout(data_root, secrets.token_hex(4), check_root)
        self.workers = Workers(parallel_unpacks, self.layout)
        limiter = trio.CapacityLimiter(8)
        self.blobs = LinuxBlobStore(self.layout, limiter)
        self.layers = LinuxLayerStore(self.layout, self.workers, limiter, self.blobs.growing, uses_vfs=driver == VFS)
        self.archives = LinuxImageArchives(self.layout, self.blobs, self.layers, self.workers, limiter)
        self.files = LinuxFiles(self.layout, self.workers, id_map, confirm_pid)
        roots = VfsRootFilesystems if driver == VFS else LinuxRootFilesystems
        self.rootfs: RootFilesystems = roots(self.layout, self.layers, self.workers, limiter)
        self.build_trees = LinuxBuildTrees(self.layout, self.layers, self.workers, limiter, uses_vfs=driver == VFS)
        self._emptying = trio.Lock()
        self._stuck_trashes: list[str] = []
        self.kept_files = LinuxKeptFiles(self.layout, self.workers, limiter, partial(self._empty_trash, is_urgent=True))

    async def sweep(self) -> None:
        """Empty the trash and make new layers durable, until cancelled.

        It first deletes what an earlier run left unfinished. The caller must call `repair` before containers start.
        """
        await on_disk(self.layout.prepare_scratch_folders)
        await on_disk(self.layout.abandon_temporaries)
        try:
            swept_at = trio.current_time()
            while True:
                if not self.workers.is_busy or trio.current_time() - swept_at >= SWEEP_PATIENCE_S:
                    try:
                        await self.sweep_once()
                    except MissingDiskError:
                        pass  # It is a condition, which lasts until the engine is restarted.
                    except DriverError as error:
                        # A full disk, for example. The next round tries again, and the engine must not end.
                        _logger.warning("cannot empty the trash or sync layers: %s", error.message)
                    swept_at = trio.current_time()
                await self.workers.launcher.retire()
                await trio.sleep(SWEEP_INTERVAL_S)
        finally:
            await self.workers.launcher.retire(idle_s=0)

    async def sweep_once(self) -> int:
        """Do one round. Returns the number of deleted trees and files."""
        self.layout.check_root()
        try:
            return await self._empty_trash()  # first, because the other steps need room on the disk
        finally:
            await self.layers.sync()
            await self.build_trees.sync()

    def stuck_trashes(self) -> list[str]:
        """Return the trash folders in which the last round has met files that it may not delete."""
        return self._stuck_trashes

    async def _empty_trash(self, *, is_urgent: bool = False) -> int:
        removed = 0
        stuck = []
        async with self._emptying:
            for path in await trio.to_thread.run_sync(self.layout.filled_trashes, abandon_on_cancel=True):
                trash = Bind(path, writable=True)
                call = EMPTY_DIRECTORY(directory=trash) if is_urgent else EMPTY_TRASH(trash=trash)
                outcome = await self.workers.run(call)
                removed += outcome["removed"]
                if outcome["refused"]:
                    stuck.append(path)
            self._stuck_trashes = stuck
        return removed
