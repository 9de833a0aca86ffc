"""Creates and removes volume directories according to the log. A volume is also created at every use, so this reactor
mainly removes volumes, and unmounts unused ones (volume_mounts.py)."""

from __future__ import annotations

from functools import partial

import trio

from engine.aggregates.catalog import VOLUME
from engine.aggregates.container.events import ContainerExited, ContainerStartFailed
from engine.aggregates.decider import Recorded
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.drivers import PLUGIN
from engine.aggregates.volume import ReportVolumeRemoved, ReportVolumeRemoveFailed, VolumeState, VolumeStatus
from engine.concurrency.bulkhead import run_forever
from engine.concurrency.keyed_tasks import KeyedTasks
from engine.drivers.interfaces import plugins
from engine.errors import DriverError
from engine.operations.container.volume_mounts import VolumeMounts
from engine.operations.context import EngineContext, follow_log, follow_states

NAME = "volumes"


class VolumeReactor:
    """Run inside the root nursery, after reconciliation."""

    def __init__(self, context: EngineContext, mounts: VolumeMounts) -> None:
        self._context = context
        self._volumes = context.drivers.volumes
        self._mounts = mounts

    async def run(self, after: int, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Execute the effects that all volumes require now, then follow the log from `after`."""
        living = self._context.views.volumes
        async with trio.open_nursery() as nursery:
            run_forever(nursery, "volumes that nobody uses", partial(self._release, after))
            await follow_states(self._context, VOLUME, living, self._dispatch, after, task_status)

    async def _release(self, after: int) -> None:
        """Unmount what the previous engine may have left, and then, after each exit of a container, its volumes."""
        await self._mounts.release_all()
        async with trio.open_nursery() as nursery:
            works = KeyedTasks(nursery)

            def handle(ended: Recorded) -> None:
                for name in self._mounts.with_device(self._context.container(ended.key)):
                    works.begin(("release", name, ended.position), partial(self._mounts.release, name))

            ends = (ContainerExited.NAME, ContainerStartFailed.NAME)
            await follow_log(self._context, NAME, after, *ends, handle=handle)

    def _dispatch(self, works: KeyedTasks, state: VolumeState, correlation: str) -> None:
        def wanted() -> bool:
            now = self._context.application.state(VOLUME, state.name)
            return now.status is state.status and now.created_at == state.created_at

        match state.status:
            case VolumeStatus.READY if not state.references:
                works.begin(("make", state.name, state.created_at), partial(self._make, state), wanted)
            case VolumeStatus.REMOVING:
                works.begin(("remove", state.name), partial(self._remove, works, state, correlation), wanted)

    async def _make(self, state: VolumeState) -> None:
        gone = partial(self._context.views.volumes.is_gone, state.name)
        await self._volumes.create(state.name, state.local_options, unless=gone)

    async def _remove(self, works: KeyedTasks, state: VolumeState, correlation: str) -> None:
        # Otherwise a concurrent creation would create the directory again after the removal.
        await works.settled(("make", state.name, state.created_at))
        name = VolumeName(state.name)
        try:
            await self._volumes.unmount(name, state.local_options)
            if PLUGIN in state.local_options:
                await self._remove_in_plugin(state)
            await self._volumes.remove(name)
        except DriverError as error:
            failed = ReportVolumeRemoveFailed(name=name, error=error.message)
            await self._context.report(NAME, correlation, failed)
            return
        await self._context.report(NAME, correlation, ReportVolumeRemoved(name=name))

    async def _remove_in_plugin(self, state: VolumeState) -> None:
        """Raises DriverError, unless the plugin's list shows that an earlier attempt or another host has removed it."""
        port = self._context.drivers.plugins
        await port.find(state.driver, plugins.VOLUME)
        try:
            await port.call(state.driver, "VolumeDriver.Remove", {"Name": state.name}, plugins.Answer)
        except DriverError as error:
            if error.retriable:
                raise
            listed = await port.call(state.driver, "VolumeDriver.List", {}, plugins.VolumeAnswer)
            if any(each.name == state.name for each in listed.volumes):
                raise
