"""Drivers behind plugins, for the rules and routes that know drivers as records (VOL-10, PLG-09).

A plugin's volumes may be made by other hosts. They are listed with the engine's own, and enter the log at their first
use. A new volume is created in the plugin before its event, so a crash in between leaves one of those.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable

from msgspec.structs import replace

from engine.aggregates.container.log_options import LogDriver
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.ids import RESTRICTED_NAME, VolumeName
from engine.aggregates.values.volume.drivers import PLUGIN, of_plugin
from engine.aggregates.volume import CreateVolume, VolumeState, VolumeStatus
from engine.api.context import ApiContext
from engine.drivers.interfaces.plugins import LOG, VOLUME, Answer, VolumeAnswer, exists
from engine.errors import DriverError


async def facts_for_volumes(context: ApiContext, drivers: Iterable[str]) -> RuleFacts:
    """Return the facts, with a record for each of these drivers that is a plugin. Raises DriverError if one fails."""
    facts = context.facts
    for name in {*drivers} - {"", *facts.volume_drivers}:
        if not await exists(context.drivers.plugins, name, VOLUME):
            break  # the rules refuse the request
        facts = replace(facts, volume_drivers={**facts.volume_drivers, name: of_plugin(name)})
    return facts


async def facts_for_container(context: ApiContext, host: HostConfig, cause: Cause) -> RuleFacts:
    """The same for all drivers of a container. Volumes that it names and that a plugin has enter the log."""
    mounts = [mount for mount in host.mounts or () if mount.type == "volume"]
    configs = [mount.volume_options.driver_config for mount in mounts if mount.volume_options is not None]
    facts = await facts_for_volumes(context, [host.volume_driver, *(each.name for each in configs if each)])
    for name in (*(mount.source for mount in mounts), *(bind.partition(":")[0] for bind in host.binds or ())):
        await adopt(context, name, cause)
    log = host.log_config.type or context.config.log_driver
    if log not in ("none", *facts.log_drivers) and await exists(context.drivers.plugins, log, LOG):
        options = frozenset({*(host.log_config.config or ()), *context.config.log_opts})  # the plugin checks them
        facts = replace(facts, log_drivers={**facts.log_drivers, log: LogDriver(name=log, options=options)})
    return facts


async def create(context: ApiContext, command: CreateVolume) -> None:
    """Have its plugin create a volume, if it has one and is new. Raises DriverError."""
    if PLUGIN in (command.mount_options or {}) and context.views.volumes.get(command.name) is None:
        request = {"Name": command.name, "Opts": command.options}
        try:
            await context.drivers.plugins.call(command.driver, "VolumeDriver.Create", request, Answer)
        except DriverError as error:
            raise DriverError("create volume", f"create {command.name}: {error.message}") from error


async def find(context: ApiContext, name: str) -> VolumeState | None:
    """Return a volume that a plugin has, and the log has not. Raises DriverError if a plugin does not listen."""
    if RESTRICTED_NAME.fullmatch(name) and context.views.volumes.get(name) is None:
        for plugin in await context.drivers.plugins.available(VOLUME):
            try:
                if (
                    await context.drivers.plugins.call(plugin, "VolumeDriver.Get", {"Name": name}, VolumeAnswer)
                ).volume:
                    return _foreign(name, plugin)
            except DriverError as error:
                if error.retriable:  # any error of the plugin itself may mean "not found"
                    raise
    return None


async def adopt(context: ApiContext, name: str, cause: Cause) -> None:
    """Record such a volume, if there is one."""
    if found := await find(context, name):
        command = CreateVolume(
            name=found.name, at=context.clock.now_ns(), driver=found.driver, options={}, labels={}, anonymous=False,
            mount_options=found.mount_options,
        )  # fmt: skip
        await context.application.execute(command, cause=cause)


async def listed(context: ApiContext) -> tuple[list[VolumeState], list[str]]:
    """Return all such volumes, and a warning for each plugin that failed."""
    found, warnings = [], []
    for plugin in await context.drivers.plugins.available(VOLUME):
        try:
            answer = await context.drivers.plugins.call(plugin, "VolumeDriver.List", {}, VolumeAnswer)
        except DriverError as error:
            warnings.append(f"list {plugin}: {error.message}")
        else:
            found += [_foreign(one.name, plugin) for one in answer.volumes if not context.views.volumes.get(one.name)]
    return found, warnings


async def details(context: ApiContext, state: VolumeState) -> dict[str, object]:
    """Return `Status` and `Scope`, as far as the volume's plugin reports them."""
    found: dict[str, object] = {}
    if PLUGIN in state.local_options:
        plugins = context.drivers.plugins
        with contextlib.suppress(DriverError):
            await plugins.find(state.driver, VOLUME)
            volume = (await plugins.call(state.driver, "VolumeDriver.Get", {"Name": state.name}, VolumeAnswer)).volume
            if volume is not None and volume.status:
                found["Status"] = volume.status
            answer = await plugins.call(state.driver, "VolumeDriver.Capabilities", {}, VolumeAnswer)
            found["Scope"] = "global" if answer.capabilities.scope.lower() == "global" else "local"
    return found


def _foreign(name: str, plugin: str) -> VolumeState:
    return VolumeState(name=VolumeName(name), status=VolumeStatus.READY, driver=plugin, mount_options={PLUGIN: plugin})
