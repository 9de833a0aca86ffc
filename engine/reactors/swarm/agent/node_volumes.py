"""A node's side of cluster volumes: it mounts them for its tasks, and unmounts those that are withdrawn.

A file on tmpfs is written before each mount. It lasts as long as the mount can: beyond the engine, until a reboot.
"""

from __future__ import annotations

import contextlib
from functools import partial

import msgspec
import trio
from msgspec.structs import replace

from engine.aggregates.swarm.volume import PublishState
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.swarm.cluster_volume import CsiVolume
from engine.concurrency.keyed_tasks import KeyedTasks, Turns, log_failure
from engine.concurrency.waiting import Notifier
from engine.drivers.interfaces.csi import MountedVolume
from engine.errors import DriverError
from engine.operations.context import EngineContext
from engine.peers.task_frames import ERROR_LENGTH_MAX, VolumeReport
from engine.planning.swarm.assignment.items import Assigned, TaskItem, VolumeItem
from engine.planning.volume import host_paths

OWNER = "volume-"
"""With a volume's id, the owner of that file."""
_FILE = "mounted"
RETRIES, RETRY_S = 5, 1.0


class NodeVolumes:
    """changed: notified when assignments or containers have changed, and by this class when it has reports."""

    def __init__(self, context: EngineContext, changed: Notifier) -> None:
        self._context = context
        self._changed = changed
        self._storage, self._files = context.drivers.swarm().storage, context.drivers.swarm().files
        self._turns = Turns()
        self._mounted = {owner.removeprefix(OWNER) for owner in self._files.owners() if owner.startswith(OWNER)}
        self._assigned: Assigned | None = None
        self._items: dict[str, VolumeItem] = {}
        self.reports: dict[str, VolumeReport] = {}
        """The outcomes for the volumes that are withdrawn now."""

    def assign(self, assigned: Assigned) -> None:
        self._assigned, self._items = assigned, assigned.all(VolumeItem)
        self.reports = {key: each for key, each in self.reports.items() if each.serial == self._withdrawal(key)}

    async def mount(self, volume_id: str) -> MountedVolume:
        """Waits until the leader has attached the volume. Raises DriverError if that, or mounting, keeps failing."""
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
        words = item.publication.error
        if not words:
            async with self._turns.turn(volume_id):
                self._mounted.add(volume_id)
                self._files.write(OWNER + volume_id, _FILE, msgspec.msgpack.encode(replace(item.volume, secrets={})))
                try:
                    return await self._storage.mount(item.volume, item.publication.context)
                except DriverError as error:
                    words = error.message
        raise DriverError("mount volume", f"volume {item.volume.settings.name}: {words}")

    async def run(self) -> None:
        """Until cancelled."""
        async with trio.open_nursery() as nursery:
            works = KeyedTasks(nursery)
            while True:
                for key in filter(self._is_due, sorted({*self._mounted, *self._items})):
                    works.begin(key, partial(self._release, key), partial(self._is_due, key))
                await self._changed.next.wait()

    async def clear(self) -> None:
        """Unmount all volumes, because the node has left its cluster."""
        for key in sorted(self._mounted):
            await log_failure(partial(self._unmount, key), f"cluster volume {key} stays mounted")

    def _withdrawal(self, key: str) -> int:
        """Return the serial of the publication if it waits for this node to unmount; else 0."""
        item = self._items.get(key)
        return item.publication.serial if item and item.publication.state is PublishState.UNMOUNTING else 0

    def _is_due(self, key: str) -> bool:
        """Whether to unmount now. The leader may have given up a task whose container still runs."""
        is_done = key in self.reports and not self.reports[key].error
        is_forgotten = key in self._mounted and key not in self._items
        if self._assigned is None or is_done or not (is_forgotten or self._withdrawal(key)):
            return False
        tasks = (item.task for item in self._assigned.all(TaskItem).values() if item.task.occupies)
        containers = map(self._context.newest, map(ContainerID, self._context.views.containers.keys()))
        paths = (path for each in containers if each.alive or each.starting for path in host_paths(each.host))
        return not (
            any(each.id == key for task in tasks for each in task.volumes)
            or any(path.endswith(f"/{key}") for path in paths)
        )

    async def _release(self, key: str) -> None:
        """Raises DriverError, and is then repeated."""
        serial, words = self._withdrawal(key), ""
        try:
            await self._unmount(key)
        except DriverError as error:
            words = error.message
        if serial:
            self.reports[key] = VolumeReport(key, serial, words[:ERROR_LENGTH_MAX])
            self._changed.notify()
        if words:
            raise DriverError("unmount volume", words, retriable=True)

    async def _unmount(self, key: str) -> None:
        """After a reboot only the item is left, and after a removal by force only the file."""
        async with self._turns.turn(key):
            if item := self._items.get(key):
                await self._storage.unmount(item.volume)
            elif noted := self._files.read(OWNER + key, _FILE):
                await self._storage.unmount(msgspec.msgpack.decode(noted, type=CsiVolume))
            self._files.discard(OWNER + key)
            self._mounted.discard(key)
