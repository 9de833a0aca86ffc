"""Creates and removes volume directories according to the log.

The first use of a volume also creates its directory (engine/reactors/volume/directories.py), so this
reactor mainly removes volumes and unmounts unused ones.
"""

from contextlib import suppress
from functools import partial

import trio

from engine.aggregates.catalog import VOLUME
from engine.aggregates.container.events import ContainerExited, ContainerStartFailed
from engine.aggregates.decider import Cause, Command, Recorded
from engine.aggregates.kept import DiscardKept
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.aggregates.values.volume.folders import Volume
from engine.aggregates.volume import (
    RemoveVolume,
    ReportVolumeRemoved,
    ReportVolumeRemoveFailed,
    ReportVolumeRestored,
    VolumeState,
    VolumeStatus,
)
from engine.drivers.interfaces.kept import KeptFiles
from engine.drivers.interfaces.volume import Volumes
from engine.eventlog.store import StateStore, follow_log, follow_states
from engine.lib.concurrency.bulkhead import run_forever
from engine.lib.concurrency.keyed_tasks import KeyedTasks
from engine.lib.errors import DriverError, ErrorKind, MissingDiskError
from engine.planning.snapshot import has_own_files
from engine.reactors.placements import paths_of_volume
from engine.reactors.volume.freezing import wait_for_snapshots
from engine.reactors.volume.mounts import VolumeMounts
from engine.reactors.volume.plugin_volumes import PluginVolumes

NAME = "volumes"


class VolumeReactor:
    """Creates, removes, restores and unmounts volumes as the event log requests. It runs after start-up recovery."""

    def __init__(
        self, store: StateStore, volumes: Volumes, kept_files: KeptFiles, mounts: VolumeMounts, plugins: PluginVolumes
    ) -> None:
        self._store = store
        self._volumes = volumes
        self._kept_files = kept_files
        self._placements = mounts.placements
        self.mounts = mounts
        self.plugins = plugins

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Complete pending work on volumes, such as removals, then handle the events after log position `after`."""
        volumes = self._store.views.volumes
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "volumes that nobody uses", partial(self._release, after))
            await follow_states(self._store, VOLUME, volumes.keys(), self._dispatch, after, task_status)

    async def _release(self, after: int) -> None:
        """Unmount what the previous engine may have left, and then, after each exit of a container, its volumes."""
        await self.mounts.release_all()
        async with trio.open_nursery() as nursery:
            tasks = KeyedTasks(nursery)

            def handle(recorded: Recorded) -> None:
                for name in self.mounts.needing_mount(self._store.container(recorded.key)):
                    tasks.start(("release", name, recorded.position), partial(self.mounts.release, name))

            topics = (ContainerExited.NAME, ContainerStartFailed.NAME)
            await follow_log(self._store, NAME, after, *topics, handle=handle)

    def _dispatch(self, tasks: KeyedTasks, state: VolumeState, correlation: str) -> None:
        def is_unchanged() -> bool:
            current = self._store.log.state(VOLUME, state.name)
            return (current.status, current.created_at, current.kept_id) == (
                state.status,
                state.created_at,
                state.kept_id,
            )

        match state.status:
            case VolumeStatus.READY if not state.is_prepared and (has_own_files(state) or not state.references):
                tasks.start(("make", state.name, state.created_at), partial(self._make, state), is_unchanged)
            case VolumeStatus.REMOVING:
                tasks.start(
                    ("remove", state.name, state.created_at, state.kept_id),
                    partial(self._remove, tasks, state, correlation),
                    is_unchanged,
                )
            case VolumeStatus.RESTORING:
                tasks.start(("restore", state.kept_id), partial(self._restore, state, correlation), is_unchanged)

    async def _make(self, state: VolumeState) -> None:
        with suppress(MissingDiskError):  # The directory is on that disk, or is created at its first use.
            await self.mounts.directories.create(state)

    async def forget(self, name: VolumeName, cause: Cause) -> None:
        """Remove a volume from the log and delete its directory, without asking its plugin. Raises DriverError."""
        remove = RemoveVolume(name=name, at=self._store.clock.now_ns())
        placements = self._placements.moved(f"volumes/{name}", None)
        await self._store.log.execute(remove, ReportVolumeRemoved(name=name), *placements, cause=cause)
        await self._volumes.remove(name)

    async def _remove(self, tasks: KeyedTasks, state: VolumeState, correlation: str) -> None:
        # Otherwise a concurrent creation would create the directory again after the removal.
        await tasks.settled(("make", state.name, state.created_at))
        name = VolumeName(state.name)
        await wait_for_snapshots(self._store, [Volume(name)], with_stuck=False)
        # After a crash, only that disk can tell how far the removal has come.
        await self._placements.require([DataFolder.VOLUMES])
        try:
            await self._require_disks(state)
            await self._volumes.unmount(name, state.local_options)
            if PLUGIN in state.local_options:
                await self.plugins.remove(state)
            discards = await self._keep(state) if state.kept_id else ()
            await self._delete(name)
        except DriverError as error:
            await self._fail_removal(state, error, correlation)
            return
        placements = self._placements.moved(f"volumes/{name}", f"kept/{state.kept_id}" if state.kept_id else None)
        await self._store.report(NAME, correlation, ReportVolumeRemoved(name=name), *discards, *placements)

    async def _delete(self, name: VolumeName) -> None:
        """Raise DriverError only if the data is still there. Otherwise the volume would stay as a lost one."""
        try:
            await self._volumes.remove(name)
        except DriverError:
            if not await self._volumes.missing([name]):
                raise

    async def _require_disks(self, state: VolumeState) -> None:
        """Raise DriverError if the volume's disk is missing, unless an earlier try has taken its folder away."""
        paths = paths_of_volume(state.name)
        if await self._placements.missing(paths) and state.name in await self._volumes.list():
            await self._placements.require(paths)

    async def _keep(self, state: VolumeState) -> tuple[DiscardKept, ...]:
        """Move the folder aside for an undo. A full disk does not fail the removal: its record is discarded then."""
        try:
            await self._kept_files.keep_volume(state.name, state.kept_id)
        except DriverError as error:
            if error.kind is not ErrorKind.DISK_FULL:
                raise
            return (DiscardKept(kept_id=state.kept_id, reason="the disk was full"),)
        return ()

    async def _fail_removal(self, state: VolumeState, error: DriverError, correlation: str) -> None:
        """Report that the volume stays, after its folder has returned from wherever this or an earlier try left it."""
        commands: list[Command] = [ReportVolumeRemoveFailed(name=state.name, error=error.message)]
        if state.kept_id:
            await self._kept_files.restore_volume(state.kept_id, state.name)
            commands.append(DiscardKept(kept_id=state.kept_id, reason="the removal failed", forget=True))
        await self._store.report(NAME, correlation, *commands)

    async def _restore(self, state: VolumeState, correlation: str) -> None:
        await self._placements.require([DataFolder.KEPT, DataFolder.VOLUMES])
        await self._kept_files.restore_volume(state.kept_id, state.name)
        placements = self._placements.moved(f"kept/{state.kept_id}", f"volumes/{state.name}")
        await self._store.report(NAME, correlation, ReportVolumeRestored(name=state.name), *placements)
