"""Creates the directories of volumes, and keeps the engine from replacing a lost one by an empty one.

A directory is created after its volume is in the log, so it may be missing because of a crash. Only once the log has
`volume.prepared` does a missing directory mean that data is lost, for example in an incomplete copy of the data root.
"""

from collections.abc import Iterable
from functools import partial

from engine.aggregates.catalog import VOLUME
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.data_root import DataFolder
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.volume import ReportVolumePrepared, VolumeState, VolumeStatus
from engine.drivers.interfaces.volume import Volumes
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, ErrorKind
from engine.planning.snapshot import has_own_files
from engine.reactors.placements import Placements, paths_of_volume

NAME = "volumes"


def must_have_directory(volume: VolumeState) -> bool:
    """Return whether a volume keeps its data in a directory that was created, so that its absence means data loss."""
    return volume.status is VolumeStatus.READY and volume.is_prepared and has_own_files(volume)


class VolumeDirectories:
    """Creates the directories of volumes, and detects directories that existed once but have disappeared."""

    def __init__(self, store: StateStore, volumes: Volumes, placements: Placements) -> None:
        self._store = store
        self._volumes = volumes
        self._placements = placements

    async def create(self, volume: VolumeState) -> None:
        """Create the directory of a volume, unless it exists or the volume was removed.

        Raises:
            DriverError: That has failed, the directory is lost, or its disk is missing.
        """
        await self._placements.require(paths_of_volume(volume.name))
        await self.require([volume.name])
        await self.create_even_if_lost(volume)

    async def create_even_if_lost(self, volume: VolumeState) -> None:
        """Create a volume's directory, even if an earlier one has disappeared with its data.

        Use `create` instead, unless all of the volume's data is about to be replaced. The caller must have checked that
        the volume's disk is mounted.
        """
        is_gone = partial(self._store.views.volumes.is_gone, volume.name)
        await self._volumes.create(volume.name, volume.local_options, unless=is_gone)
        if has_own_files(volume) and not volume.is_prepared and not is_gone():
            await log_failure(partial(self._record, volume), f"cannot record the directory of volume {volume.name}")

    async def _record(self, volume: VolumeState) -> None:
        await self._volumes.sync(volume.name)
        await self._store.report(NAME, NAME, ReportVolumePrepared(name=volume.name, created_at=volume.created_at))

    async def require(self, names: Iterable[VolumeName]) -> None:
        """Raise DriverError if one of the volumes has lost its directory. It is retriable: the files may return."""
        for name in names:
            if await self._lost([name]):
                condition = _condition(name)
                message = f"{condition.cause}. {condition.remedy}"
                raise DriverError("use volume", message, kind=ErrorKind.CONFLICT, retriable=True)

    async def probe(self) -> list[Condition]:
        """Return a problem report for each volume whose directory existed once but has disappeared.

        Volumes that are mounts or links to another place are skipped. They are checked when they are used.
        """
        try:
            await self._placements.require([DataFolder.VOLUMES])
            # A disk that does not answer would hide the others, so mounts and links are examined only at their use.
            names = (volume.name for volume in self._store.views.volumes)
            lost = await self._lost(name for name in names if not self._placements.is_elsewhere(name))
        except DriverError:
            return []  # `Placements` reports a missing or failed disk.
        return [_condition(name) for name in lost]

    async def _lost(self, names: Iterable[VolumeName]) -> list[VolumeName]:
        missing = await self._volumes.missing([name for name in names if self._is_expected(name)])
        return [name for name in missing if self._is_expected(name)]  # A removal may have begun meanwhile.

    def _is_expected(self, name: VolumeName) -> bool:
        return must_have_directory(self._store.log.newest(VOLUME, name))


def _condition(name: VolumeName) -> Condition:
    return Condition(
        kind="volume",
        subject=name,
        cause=f"the files of volume {name} are missing: the data root has no volumes/{name}/_data",
        remedy=shell.message(
            t"Rename a complete copy to that path, or go on with an empty volume: `ishmaeld doctor --repair {name}`."
        ),
    )
