"""Volumes whose driver is a plugin.

A plugin may have volumes that the log does not know, for example because another host created them. They are listed
with the engine's own volumes, and are recorded at their first use. A new volume is created in the plugin before it is
recorded, so a crash in between just leaves such an unrecorded volume.
"""

import contextlib
import logging
from collections.abc import Iterable

from msgspec.structs import replace

from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.decider import Cause
from engine.aggregates.values.ids import RESTRICTED_NAME, VolumeName
from engine.aggregates.values.volume.drivers import PLUGIN, of_plugin
from engine.aggregates.volume import CreateVolume, VolumeState, VolumeStatus
from engine.drivers.interfaces.plugins import VOLUME, Answer, Plugins, VolumeAnswer, exists
from engine.eventlog.store import StateStore
from engine.lib.concurrency.keyed_tasks import KeyedLocks
from engine.lib.errors import DriverError

logger = logging.getLogger("ishmael.plugins")


class PluginVolumes:
    """The engine's side of the volume plugin protocol, apart from mounts."""

    def __init__(self, store: StateStore, plugins: Plugins) -> None:
        self._store = store
        self._plugins = plugins
        self._creating = KeyedLocks()

    async def with_drivers(self, facts: RuleFacts, drivers: Iterable[str]) -> RuleFacts:
        """Return `facts` with the volume plugins named in `drivers` added to its known volume drivers.

        Requests are validated against `facts`, which at first lists only the built-in drivers.

        Raises:
            DriverError: A plugin failed.
        """
        for name in {*drivers} - {"", *facts.volume_drivers}:
            if not await exists(self._plugins, name, VOLUME):
                break  # the rules refuse the request
            facts = replace(facts, volume_drivers={**facts.volume_drivers, name: of_plugin(name)})
        return facts

    async def create(self, command: CreateVolume) -> None:
        """Ask the volume's plugin to create it. Do nothing if the driver is built in, or the engine knows the volume.

        As in moby, the plugin is first asked whether it already has the volume. If so, no creation is requested,
        because the plugin might refuse that or format the volume again.

        Raises:
            DriverError: The plugin refused.
        """
        if PLUGIN in (command.mount_options or {}) and self._store.views.volumes.get(command.name) is None:
            request = {"Name": command.name, "Opts": command.options}
            try:
                async with self._creating.hold(command.name):
                    if not await self._has(command.driver, command.name):
                        await self._plugins.call(command.driver, "VolumeDriver.Create", request, Answer)
            except DriverError as error:
                raise DriverError("create volume", f"create {command.name}: {error.message}") from error

    async def find(self, name: str) -> tuple[VolumeState | None, list[str]]:
        """Ask the volume plugins for a volume that the engine does not know yet.

        Return the volume, or None with a warning for each plugin that did not answer. As in moby, such plugins are
        skipped. Otherwise one broken plugin would fail requests for unrelated volumes.
        """
        warnings: list[str] = []
        if not RESTRICTED_NAME.fullmatch(name) or self._store.views.volumes.get(name) is not None:
            return None, warnings
        for plugin in await self._plugins.available(VOLUME):
            try:
                if await self._has(plugin, name):
                    return _unrecorded_volume(name, plugin), []
            except DriverError as error:
                warnings.append(f"the volume plugin {plugin} does not answer, and is assumed not to have {name}")
                logger.warning("%s: %s", warnings[-1], error.message)
        return None, warnings

    async def _has(self, plugin: str, name: str) -> bool:
        try:
            answer = await self._plugins.call(plugin, "VolumeDriver.Get", {"Name": name}, VolumeAnswer)
        except DriverError as error:
            if error.retriable:  # any error of the plugin itself may mean "not found"
                raise
            return False
        return answer.volume is not None

    async def adopt(self, name: str, cause: Cause) -> list[str]:
        """Record a volume in the event log if a plugin has it and the engine does not know it yet.

        If no plugin has the volume, return a warning for each plugin that did not answer.
        """
        volume, warnings = await self.find(name)
        if volume is not None:
            command = CreateVolume(
                name=volume.name,
                at=self._store.clock.now_ns(),
                driver=volume.driver,
                options={},
                labels={},
                anonymous=False,
                mount_options=volume.mount_options,
            )
            await self._store.log.execute(command, cause=cause)
        return warnings

    async def list_all(self) -> tuple[list[VolumeState], list[str]]:
        """Return all volumes that only plugins have, and a warning for each plugin that failed."""
        volumes: list[VolumeState] = []
        warnings: list[str] = []
        for plugin in await self._plugins.available(VOLUME):
            try:
                answer = await self._plugins.call(plugin, "VolumeDriver.List", {}, VolumeAnswer)
            except DriverError as error:
                warnings.append(f"list {plugin}: {error.message}")
            else:
                new = (volume.name for volume in answer.volumes if not self._store.views.volumes.get(volume.name))
                volumes += (_unrecorded_volume(name, plugin) for name in new)
        return volumes, warnings

    async def details(self, state: VolumeState) -> dict[str, object]:
        """Return `Status` and `Scope`, as far as the volume's plugin reports them."""
        fields: dict[str, object] = {}
        if PLUGIN in state.local_options:
            with contextlib.suppress(DriverError):
                await self._plugins.find(state.driver, VOLUME)
                answer = await self._plugins.call(state.driver, "VolumeDriver.Get", {"Name": state.name}, VolumeAnswer)
                if answer.volume is not None and answer.volume.status:
                    fields["Status"] = answer.volume.status
                answer = await self._plugins.call(state.driver, "VolumeDriver.Capabilities", {}, VolumeAnswer)
                fields["Scope"] = "global" if answer.capabilities.scope.lower() == "global" else "local"
        return fields

    async def remove(self, state: VolumeState) -> None:
        """Remove the volume in its plugin. An error is ignored if an earlier attempt or another host has removed it."""
        await self._plugins.find(state.driver, VOLUME)
        try:
            await self._plugins.call(state.driver, "VolumeDriver.Remove", {"Name": state.name}, Answer)
        except DriverError as error:
            if error.retriable:
                raise
            listed = await self._plugins.call(state.driver, "VolumeDriver.List", {}, VolumeAnswer)
            if any(volume.name == state.name for volume in listed.volumes):
                raise


def _unrecorded_volume(name: str, plugin: str) -> VolumeState:
    return VolumeState(name=VolumeName(name), status=VolumeStatus.READY, driver=plugin, mount_options={PLUGIN: plugin})
