"""Tracks which folders of the data root are mount points or symbolic links, and refuses one whose disk is missing.

An empty mount point looks like any empty folder, so only the log can tell that a disk belongs there. A new mount or
link (a "placement") is recorded as soon as it is seen. When a volume's folder is moved or deleted, its placement is
moved or dropped too. A placement is also dropped when an administrator confirms that the disk is gone. Paths are
relative to the data root.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from engine.aggregates.catalog import DISK, VOLUME
from engine.aggregates.container.state import ContainerState
from engine.aggregates.kept import KeptState
from engine.aggregates.system.disk import HOST, RecordPlacement
from engine.aggregates.values.condition import Condition
from engine.aggregates.values.data_root import DataFolder, Placement
from engine.aggregates.values.drift import Deviation, Difference
from engine.aggregates.values.ids import VolumeName
from engine.aggregates.values.volume.folders import Data, Folder, is_within
from engine.aggregates.volume import VolumeState, VolumeStatus
from engine.config.rootless import systemd_command
from engine.drivers.interfaces.drift import Ledger
from engine.drivers.interfaces.storage import Disks
from engine.eventlog.store import StateStore
from engine.lib import shell
from engine.lib.concurrency.keyed_tasks import log_failure
from engine.lib.errors import DriverError, ErrorKind, MissingDiskError
from engine.planning.snapshot import has_own_files
from engine.planning.transactions import volume_names

NAME = "placements"
CONTAINER_FOLDERS = (DataFolder.CONTAINERS, DataFolder.DOCKER, DataFolder.LAYERS, DataFolder.ROOTFS)
"""The folders without which no container may start."""


def paths_of_volume(name: str) -> tuple[str, str, str]:
    """Return the paths that lead to a volume's files: `volumes`, the volume's folder, and its data directory."""
    return DataFolder.VOLUMES, f"volumes/{name}", f"volumes/{name}/_data"


def folders_of_kept(records: Sequence[KeptState]) -> list[str]:
    """Return the data root's folders with the files of the containers and volumes in these `docker undo` records."""
    folders: list[str] = []
    if any(record.removed.container is not None for record in records):
        folders += CONTAINER_FOLDERS
    if any(record.removed.volume is not None for record in records):
        folders += (DataFolder.KEPT, DataFolder.VOLUMES)
    return folders


class Placements:
    """Detects missing disks below the engine's data root.

    The event log records which folders are mount points or symbolic links. If such a folder is no longer one, its disk
    counts as missing. This class also implements `Inspector`, so that `ishmaeld doctor` reports these disks.
    """

    def __init__(self, store: StateStore, disks: Disks, data_root: str) -> None:
        self._store = store
        self._disks = disks
        self._data_root = data_root

    @property
    def _recorded(self) -> Mapping[str, Placement]:
        return self._store.log.newest(DISK, HOST).placements

    async def observe(self, volumes: Iterable[VolumeState]) -> None:
        """Record which folders have newly become mount points or symbolic links, to detect a missing disk later.

        This examines the standard folders of the data root, and the folders of `volumes`. Raises DriverError.
        """
        owners: dict[str, VolumeState | None] = dict.fromkeys(map(str, DataFolder))
        for volume in volumes:
            _, folder, data = paths_of_volume(volume.name)
            owners[folder] = volume
            if has_own_files(volume):  # Otherwise the engine itself mounts there.
                owners[data] = volume
        present = await self._disks.placements(list(owners))
        self._disks.check_root()
        changes = [
            RecordPlacement(path=path, placement=placement)
            for path, placement in present.items()
            if self._is_new(path, placement) and not self._was_removed(owners[path])
        ]
        if changes:
            await log_failure(partial(self._store.report, NAME, NAME, *changes), "cannot record a mount or link")

    async def observe_all(self) -> None:
        """Record new mount points and symbolic links in the data root and all volumes. Errors are only logged."""
        await log_failure(partial(self.observe, self._store.views.volumes), "cannot look for mounts and links")

    def _is_new(self, path: str, present: Placement) -> bool:
        recorded = self._recorded.get(path)
        return recorded is None or (recorded != present and not recorded.is_lost(present))

    def _was_removed(self, volume: VolumeState | None) -> bool:
        if volume is None:
            return False
        newest = self._store.log.newest(VOLUME, volume.name)
        return newest.status is not VolumeStatus.READY or newest.created_at != volume.created_at

    def moved(self, folder: str, target: str | None) -> list[RecordPlacement]:
        """Return the commands that update the recorded mounts and links when a volume's folder is moved or deleted.

        Commit them in the transaction that records the move or the deletion.

        Args:
            folder: `volumes/NAME`, or `kept/ID` for a removed volume.
            target: Its new path; None if it is deleted.
        """
        commands = []
        for suffix in ("", "/_data"):
            if (placement := self._recorded.get(folder + suffix)) is not None:
                commands.append(RecordPlacement(path=folder + suffix, placement=None))
                if target is not None:
                    commands.append(RecordPlacement(path=target + suffix, placement=placement))
        return commands

    def is_elsewhere(self, name: str) -> bool:
        """Return whether a volume's folder or data directory is recorded as a mount point or symbolic link."""
        _, folder, data = paths_of_volume(name)
        return folder in self._recorded or data in self._recorded

    async def missing(self, paths: Iterable[str]) -> dict[str, Placement]:
        """Return the paths whose disks are missing, each with the mount or symbolic link that was recorded for it.

        The paths are relative to the data root. Raises DriverError.
        """
        self._disks.check_root()
        recorded = self._recorded
        expected = {path: recorded[path] for path in paths if path in recorded}
        present = await self._disks.placements(list(expected)) if expected else {}
        return {path: placement for path, placement in expected.items() if placement.is_lost(present.get(path))}

    async def require(self, paths: Iterable[str]) -> None:
        """Check that no disk is missing for the data root or for these paths, which are relative to it.

        Raises:
            MissingDiskError: A recorded mount or link is gone. The error is retriable, because a disk may be mounted
                late.
            DriverError: A path cannot be examined.
        """
        for path, placement in (await self.missing(paths)).items():
            condition = self._condition(path, placement)
            message = f"{condition.cause}. {condition.remedy}"
            raise MissingDiskError("use a disk", message, kind=ErrorKind.CONFLICT, retriable=True)

    async def require_data(self, state: ContainerState, sources: Iterable[Data]) -> None:
        """Raise MissingDiskError if a container's volume, or a bind source in the data root, is on a missing disk."""
        paths = [path for name in volume_names(state.mounts) for path in paths_of_volume(name)]
        for source in sources:
            paths += (path for path in self._recorded if is_within(source, Folder(f"{self._data_root}/{path}")))
        await self.require(paths)

    def bound_volumes(self, sources: Iterable[Data]) -> list[VolumeName]:
        """Return the volumes that these bind sources point into, by a path such as `DATA_ROOT/volumes/NAME/_data`."""
        views = self._store.views
        prefix = f"{self._data_root}/volumes/"
        paths = (source.name for source in sources if source.name.startswith(prefix))
        names = (path.removeprefix(prefix).partition("/")[0] for path in paths)
        return [volume.name for name in names if (volume := views.volumes.get(name))]

    async def check_no_mounts(self, path: str, own_mount: str = "") -> None:
        """Raise DriverError if a file system is mounted at or below `path`, which is relative to the data root.

        Mounts at or below `own_mount` are ignored. That is where the engine itself mounts a volume.
        """
        for mount_point in await self._disks.mounts_in(path):
            if not f"{mount_point}/".startswith(f"{own_mount}/"):
                message = f"a file system is mounted at {self._data_root}/{mount_point}: unmount it first"
                raise DriverError("remove", message, kind=ErrorKind.CONFLICT)

    def root_conditions(self) -> list[Condition]:
        """Return a problem report if the data root's path no longer leads to the directory that the engine opened.

        That happens, for example, if its disk was unmounted. Otherwise the list is empty.
        """
        try:
            self._disks.check_root()
        except MissingDiskError as error:
            systemctl = systemd_command("systemctl")
            remedy = shell.message(
                t"Mount the right disk there, and restart the engine with `{systemctl} restart ishmael`."
            )
            return [
                Condition(
                    kind="root", subject=self._data_root, cause=error.message, remedy=remedy, stops_containers=True
                )
            ]
        return []

    async def probe(self) -> list[Condition]:
        """Record new mount points and links in the data root, and return a problem report for each missing disk.

        The disks of removed volumes are left out. For the data root's own disk, see `root_conditions`.
        """
        try:
            await self.observe(self._store.views.volumes)
            missing = await self._all_missing()
        except MissingDiskError:
            return []  # See `root_conditions`.
        except DriverError as error:
            return [Condition(kind="mount", cause=error.message, remedy="Check its disk.")]
        return [self._condition(path, placement) for path, placement in missing.items()]

    async def _all_missing(self) -> dict[str, Placement]:
        """Leave out removed volumes. Also those that are being removed, because their links go before their records."""
        missing = await self.missing(path for path in self._recorded if not path.startswith("kept/"))
        for volume in self._store.views.volumes if missing else ():
            if volume.status is not VolumeStatus.READY:
                for path in paths_of_volume(volume.name)[1:]:
                    missing.pop(path, None)
        return {path: placement for path, placement in missing.items() if path in self._recorded}

    def _condition(self, path: str, placement: Placement) -> Condition:
        subject = f"{self._data_root}/{path}"
        return Condition(
            kind="mount",
            subject=subject,
            cause=f"the disk of {subject} is missing: it was {placement}, and is not now",
            remedy=shell.message(t"Mount the disk, or go on without it: `ishmaeld doctor --repair {subject}`."),
            stops_containers=path in CONTAINER_FOLDERS,
        )

    async def inspect(self, ledger: Ledger) -> Sequence[Difference]:
        """Return a difference for each recorded mount point or link in the data root whose disk is missing."""
        try:
            missing = await self._all_missing()
        except MissingDiskError:
            raise
        except DriverError:
            return []  # One failed disk must not keep the engine from starting. `probe` reports it.
        return [
            Difference(
                kind="disk",
                deviation=Deviation.MISSING,
                subject=f"{self._data_root}/{path}",
                details=f"it was {placement}, and is not now",
                needs_consent=True,
            )
            for path, placement in missing.items()
        ]

    async def repair(self, difference: Difference, ledger: Ledger) -> None:
        """Forget the recorded mount point or link of a missing disk, so that the engine goes on without that disk."""
        path = difference.subject.removeprefix(f"{self._data_root}/")
        await self._store.report(NAME, "drift", RecordPlacement(path=path, placement=None))
