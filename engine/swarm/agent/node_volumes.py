"""A node's side of cluster volumes: it mounts them for its tasks, and unmounts those that are withdrawn.

A file on tmpfs is written before each mount. It lasts as long as the mount can: beyond the engine, until a reboot.
"""

import contextlib
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.swarm.volume import PublishState
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.swarm.cluster_volume import CsiVolume
from engine.drivers.interfaces.csi import ClusterStorage, MountedVolume
from engine.drivers.interfaces.swarm import MemoryFiles
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedLocks, KeyedTasks, log_failure
from engine.lib.concurrency.waiting import Notifier
from engine.lib.errors import DriverError
from engine.planning.swarm.assignment.items import Assigned, TaskItem, VolumeItem
from engine.planning.volume import host_paths
from engine.raft.peers.task_frames import ERROR_LENGTH_MAX, VolumeReport

OWNER = "volume-"
"""This prefix and a volume's id name the owner of the volume's `_FILE`."""
_FILE = "mounted"
RETRIES, RETRY_S = 5, 1.0


class NodeVolumes:
    """The cluster volumes that are mounted on this node.

    Args:
        changed: Notified when assignments or containers have changed, and by this class when it has reports.
    """

    def __init__(self, store: StateStore, storage: ClusterStorage, files: MemoryFiles, changed: Notifier) -> None:
        self._store = store
        self._changed = changed
        self._storage = storage
        self._files = files
        self._locks = KeyedLocks()
        self._mounted = {owner.removeprefix(OWNER) for owner in self._files.owners() if owner.startswith(OWNER)}
        self._assigned: Assigned | None = None
        self._items: dict[str, VolumeItem] = {}
        self.reports: dict[str, VolumeReport] = {}
        """The outcomes for the volumes that are withdrawn now."""

    def assign(self, assigned: Assigned) -> None:
        self._assigned = assigned
        self._items = assigned.all(VolumeItem)
        self.reports = {
            volume_id: report
            for volume_id, report in self.reports.items()
            if report.serial == self._unmount_serial(volume_id)
        }

    async def mount(self, volume_id: str) -> MountedVolume:
        """Wait until the leader has attached the volume. Raises DriverError if that, or mounting, keeps failing."""
        for _ in range(RETRIES):
            with contextlib.suppress(DriverError):
                return await self._try_mount(volume_id)
            await trio.sleep(RETRY_S)
        return await self._try_mount(volume_id)

    async def _try_mount(self, volume_id: str) -> MountedVolume:
        while (item := self._items.get(volume_id)) is None or not (
            item.publication.error or item.publication.state is PublishState.PUBLISHED
        ):
            await self._changed.next.wait()
        message = item.publication.error
        if not message:
            async with self._locks.hold(volume_id):
                self._mounted.add(volume_id)
                self._files.write(OWNER + volume_id, _FILE, msgspec.msgpack.encode(replace(item.volume, secrets={})))
                try:
                    return await self._storage.mount(item.volume, item.publication.context)
                except DriverError as error:
                    message = error.message
        raise DriverError("mount volume", f"volume {item.volume.settings.name}: {message}")

    async def run(self) -> None:
        """Unmount the volumes that are withdrawn, until cancelled."""
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)
            while True:
                for volume_id in filter(self._must_unmount, sorted({*self._mounted, *self._items})):
                    tasks.start(volume_id, partial(self._release, volume_id), partial(self._must_unmount, volume_id))
                await self._changed.next.wait()

    async def clear(self) -> None:
        """Unmount all volumes, because the node has left its swarm."""
        for volume_id in sorted(self._mounted):
            await log_failure(partial(self._unmount, volume_id), f"cluster volume {volume_id} stays mounted")

    def _unmount_serial(self, volume_id: str) -> int:
        """Return the serial of the publication if it waits for this node to unmount; else 0."""
        item = self._items.get(volume_id)
        return item.publication.serial if item and item.publication.state is PublishState.UNMOUNTING else 0

    def _must_unmount(self, volume_id: str) -> bool:
        """Whether to unmount now. The leader may have given up a task whose container still runs."""
        is_done = volume_id in self.reports and not self.reports[volume_id].error
        is_forgotten = volume_id in self._mounted and volume_id not in self._items
        if self._assigned is None or is_done or not (is_forgotten or self._unmount_serial(volume_id)):
            return False
        tasks = (item.task for item in self._assigned.all(TaskItem).values() if item.task.occupies)
        containers = map(self._store.newest, map(ContainerID, self._store.views.containers.keys()))
        paths = (
            path
            for container in containers
            if container.alive or container.starting
            for path in host_paths(container.host)
        )
        return not (
            any(volume.id == volume_id for task in tasks for volume in task.volumes)
            or any(path.endswith(f"/{volume_id}") for path in paths)
        )

    async def _release(self, volume_id: str) -> None:
        """Unmount a volume and report the outcome. Raises DriverError, and is then repeated."""
        serial = self._unmount_serial(volume_id)
        message = ""
        try:
            await self._unmount(volume_id)
        except DriverError as error:
            message = error.message
        if serial:
            self.reports[volume_id] = VolumeReport(volume_id, serial, message[:ERROR_LENGTH_MAX])
            self._changed.notify()
        if message:
            raise DriverError("unmount volume", message, retriable=True)

    async def _unmount(self, volume_id: str) -> None:
        """After a reboot only the item is left, and after a removal by force only the file."""
        async with self._locks.hold(volume_id):
            if item := self._items.get(volume_id):
                await self._storage.unmount(item.volume)
            elif saved := self._files.read(OWNER + volume_id, _FILE):
                await self._storage.unmount(msgspec.msgpack.decode(saved, type=CsiVolume))
            self._files.discard(OWNER + volume_id)
            self._mounted.discard(volume_id)
