"""Enforces `--storage-opt size` by measuring the disk usage of containers and killing those that exceed it.

The usage includes the writable layer and anonymous volumes. This module also kills a sandbox (a container that is
privileged only inside its own user namespace) if it has created too many cgroups.
"""

import logging
from collections.abc import Sequence

import trio

from engine.aggregates.container.commands import KillOversized
from engine.aggregates.container.events import ContainerExited, ContainerStarted
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.security import is_privileged_inside
from engine.aggregates.values.ids import ContainerID, VolumeName
from engine.drivers.interfaces.kept import KeptReader
from engine.drivers.interfaces.runtime import Meter
from engine.drivers.interfaces.storage import ContainerFolders, RootFilesystems
from engine.drivers.interfaces.volume import VolumeReader
from engine.eventlog.store import StateStore, follow_log
from engine.lib.concurrency.bulkhead import run_forever

logger = logging.getLogger("ishmael.lifecycle")
NAME = "size limits"
POLL_S = 0.25
"""How often the free space is read, which takes one system call."""
CGROUPS_POLL_S = 1.0
FULL_CHECK_S = 60.0
"""How often all containers are measured. Deletions elsewhere on the disk can hide a container's growth."""


class SizeLimits:
    """Kills containers that have outgrown their size limit.

    Measuring is slow. So a container is measured again when the disk's free space has shrunk by more than the
    container was still allowed to write, and otherwise only every `FULL_CHECK_S` seconds.
    """

    def __init__(
        self,
        store: StateStore,
        rootfs: RootFilesystems,
        folders: ContainerFolders,
        volumes: VolumeReader,
        disk: KeptReader,
        meter: Meter,
    ) -> None:
        self._store = store
        self._rootfs = rootfs
        self._folders = folders
        self._volumes = volumes
        self._disk = disk
        self._meter = meter
        self._room_bytes: dict[ContainerID, int] = {}
        """What each running container with a limit can still write at least. It is measured when that is negative."""
        self._is_needed = trio.Event()
        self._sandboxes: set[ContainerID] = set()
        self._has_sandboxes = trio.Event()

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Watch the running containers that have a limit, until cancelled."""
        for state in self._store.views.containers:
            self._follow(state.container_id)
        async with trio.open_nursery() as nursery:
            run_forever(nursery, NAME, self._watch)
            run_forever(nursery, "limits of cgroups", self._watch_cgroups)
            task_status.started()
            runs = (ContainerStarted.NAME, ContainerExited.NAME)
            await follow_log(self._store, NAME, after, *runs, handle=lambda recorded: self._follow(recorded.key))

    def _follow(self, key: str) -> None:
        state = self._store.container(key)
        if state.alive and state.host.limit_bytes > 0:
            self._room_bytes.setdefault(state.container_id, -1)
            self._is_needed.set()
        else:
            self._room_bytes.pop(state.container_id, None)
        if state.alive and is_privileged_inside(state.host):
            self._sandboxes.add(state.container_id)
            self._has_sandboxes.set()
        else:
            self._sandboxes.discard(state.container_id)

    async def _watch_cgroups(self) -> None:
        while True:
            while not self._sandboxes:
                self._has_sandboxes = trio.Event()
                await self._has_sandboxes.wait()
            began = trio.current_time()
            for key in sorted(self._sandboxes):
                run = self._store.container(key).run
                if limit := await self._meter.exceeded_cgroups_max(key):
                    kill = KillOversized(container_id=key, run=run, at=self._store.clock.now_ns(), cgroups_max=limit)
                    await self._store.report(NAME, f"size:{key}:{run}", kill)
            await trio.sleep(max(CGROUPS_POLL_S, 4 * (trio.current_time() - began)))  # at most a fifth of a processor

    async def _watch(self) -> None:
        free_bytes = 0
        full_check_at = 0.0
        while True:
            while not self._room_bytes:
                self._is_needed = trio.Event()
                await self._is_needed.wait()
            before_bytes, free_bytes = free_bytes, (await self._disk.disk()).free
            for container_id in self._room_bytes:
                self._room_bytes[container_id] -= max(0, before_bytes - free_bytes)
            began = trio.current_time()
            if is_full_check := began >= full_check_at:
                full_check_at = began + FULL_CHECK_S
            if due := [
                self._store.container(key) for key, room in self._room_bytes.items() if room < 0 or is_full_check
            ]:
                await self._check(due)
            await trio.sleep(max(POLL_S, trio.current_time() - began))  # at most half of a processor

    async def _check(self, states: Sequence[ContainerState]) -> None:
        volumes = {state.container_id: self._anonymous_volumes(state) for state in states}
        names = sorted({name for names in volumes.values() for name in names})
        layer_sizes = await self._rootfs.usages(list(volumes), allocated=True)
        volume_sizes = await self._volumes.usages(names, allocated=True)
        for state in states:
            key = state.container_id
            etc_bytes = await self._folders.growth(self._store.views.containers.network_owner(state))
            sizes = [layer_sizes.get(key), etc_bytes, *map(volume_sizes.get, volumes[key])]
            if None in sizes:
                logger.warning("some files of container %s cannot be measured, and do not count", state.name)
            used_bytes = sum(filter(None, sizes))
            if used_bytes > state.host.limit_bytes:
                now = self._store.clock.now_ns()
                kill = KillOversized(container_id=key, run=state.run, at=now, used_bytes=used_bytes)
                await self._store.report(NAME, f"size:{key}:{state.run}", kill)
            if key in self._room_bytes and self._store.container(key).run == state.run:
                self._room_bytes[key] = state.host.limit_bytes - used_bytes

    def _anonymous_volumes(self, state: ContainerState) -> set[VolumeName]:
        """Return those on this disk that it can write to. Compose passes them to a successor by their names."""
        names = (VolumeName(point.name) for point in state.mounts if point.type == "volume" and point.rw)
        volumes = filter(None, map(self._store.views.volumes.get, names))
        return {volume.name for volume in volumes if volume.anonymous and "device" not in volume.local_options}
