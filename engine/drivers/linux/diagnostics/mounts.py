"""Compares the mounts of volumes with the log.

The engine mounts volumes with a device or a plugin while a container uses them. Any other mount in the data root is the
administrator's, and is never unmounted.
"""

import os
from collections.abc import Sequence

import trio

from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.ids import VolumeName
from engine.drivers.interfaces.drift import Ledger
from engine.drivers.linux.host.user_paths import mount_points
from engine.drivers.linux.storage.paths import DataRootLayout
from engine.drivers.linux.volume.local import LocalVolumes
from engine.drivers.linux.volume.options import is_mounted_at_use
from engine.lib.errors import DriverError

MOUNT = "mount"


class LinuxMountInspector:
    """See engine/drivers/interfaces/drift.py, Inspector."""

    def __init__(self, layout: DataRootLayout, volumes: LocalVolumes) -> None:
        self._layout = layout
        self._driver = volumes

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        return await trio.to_thread.run_sync(self._inspect, ledger)

    def _inspect(self, ledger: Ledger) -> list[Difference]:
        mounted = set(mount_points())
        differences = []
        for name, options in ledger.volumes.items():
            if not is_mounted_at_use(options):
                continue
            place = os.path.realpath(f"{self._layout.volumes}/{name}") + "/_data"
            # The start itself unmounts what no container uses any more, without reporting it.
            may_be_mounted = ledger.recovering or name in ledger.in_use
            if name in ledger.mounted and place not in mounted:
                differences.append(Difference(kind=MOUNT, deviation=Deviation.MISSING, subject=place, owner=name))
            elif place in mounted and not may_be_mounted and self._driver.has_mounted(name, options):
                differences.append(Difference(kind=MOUNT, deviation=Deviation.STRAY, subject=place, owner=name))
        trashes = tuple(f"{os.path.realpath(trash)}/" for trash in self._layout.all_named("trash"))
        for place in sorted(place for place in mounted if place.startswith(trashes)):
            details = "it is inside a removed object, whose space cannot be freed"
            differences.append(Difference(kind=MOUNT, deviation=Deviation.STRAY, subject=place, details=details))
        return differences

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        if not difference.owner:
            raise DriverError("mend", "the engine has not mounted it: unmount it by hand")
        name = VolumeName(difference.owner)
        if difference.deviation is Deviation.MISSING:
            await self._driver.mount(name, ledger.volumes[name])
        else:
            await self._driver.unmount(name, ledger.volumes[name])
