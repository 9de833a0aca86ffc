"""Checks the mounts of a new container, and creates the volumes that it needs."""

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import CreateContainer
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.decider import Cause
from engine.aggregates.values.container.config import HostConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.volume import CreateVolume
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError
from engine.planning import transactions
from engine.planning.container.create import volumes_of
from engine.reactors.container import ids
from engine.reactors.container.files.storage import ContainerStorage
from engine.reactors.volume.plugin_volumes import PluginVolumes


class NewMounts:
    """The steps of a container's creation that concern its mounts. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, storage: ContainerStorage, plugins: PluginVolumes) -> None:
        self._store = store
        self._storage = storage
        self._plugins = plugins

    async def with_plugins(self, facts: RuleFacts, host: HostConfig, cause: Cause) -> tuple[RuleFacts, list[str]]:
        """Look up the volume plugins that a new container names. Return `facts` with those drivers added, and warnings.

        If the container names a volume that exists in a plugin but not in the log, that volume is recorded in the log.
        """
        mounts = [mount for mount in host.mounts or () if mount.type == "volume"]
        drivers = [mount.volume_options.driver_config for mount in mounts if mount.volume_options is not None]
        driver_names = [host.volume_driver, *(driver.name for driver in drivers if driver)]
        facts = await self._plugins.with_drivers(facts, driver_names)
        warnings = []
        for name in (*(mount.source for mount in mounts), *(bind.partition(":")[0] for bind in host.binds or ())):
            warnings += await self._plugins.adopt(name, cause)
        return facts, warnings

    async def create_in_plugins(self, command: CreateContainer, facts: RuleFacts) -> Sequence[CreateVolume]:
        """Ask volume plugins to create the new volumes that a container needs from them.

        Return the `CreateVolume` commands for all of the container's volumes, including local ones.
        """
        volumes = volumes_of(command, facts.volume_drivers)
        for volume in volumes:
            await self._plugins.create(volume)
        return volumes

    async def checked(self, command: CreateContainer, facts: RuleFacts, *, writable_submounts: bool) -> CreateContainer:
        """Check a new container's volumes and bind sources, and unpack the images that it uses.

        The returned command says in `needs_copy_up` whether a volume may have to be filled from the image.
        """
        ids.check_volumes(self._store, command, facts.volume_drivers)
        if writable_submounts:
            command = replace(command, mounts=tuple(map(_with_writable_submounts, command.mounts)))
        for point in command.mounts:
            if point.type == "bind" and not point.create_source:
                await self._storage.check_source(point)
        for chain in (command.layers, *(point.layers for point in command.mounts)):
            await self._storage.unpack_image(chain)
        return replace(
            command, needs_copy_up=any(self._storage.may_copy_up(command, point, facts) for point in command.mounts)
        )

    async def prepare_volumes(self, command: CreateContainer) -> None:
        """Wait until the volumes exist and are filled from the image.

        Raises:
            DriverError: They cannot be filled. The container has been removed then.
        """
        store = self._store
        if command.needs_copy_up:
            after = await store.pump.outcome(CONTAINER, command.container_id, lambda now: not now.filling)
            if after.error:
                await store.pump.outcome(CONTAINER, command.container_id, lambda now: now.status is Status.REMOVED)
                raise DriverError("create", f"failed to populate volume: {after.error}")
            return
        for name in transactions.volume_names(command.mounts):
            volume = store.views.volumes.get(name)
            if volume is not None:
                with suppress(DriverError):  # the start creates it again, and reports an error
                    await self._storage.mounts.directories.create(volume)


def _with_writable_submounts(point: MountPoint) -> MountPoint:
    is_affected = point.type == "bind" and not point.rw and not point.idmap  # No old client relies on it with idmap.
    return replace(point, read_only_non_recursive=True) if is_affected else point
