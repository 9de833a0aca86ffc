"""Finds out whether a snapshot of a Compose project's volumes and folders could be taken and restored."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping, Sequence

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import CONFIG_FILES_LABEL
from engine.aggregates.values.upgrade import ExitCode, Omission
from engine.aggregates.values.volume.folders import Data, Folder, Volume, is_within
from engine.aggregates.volume import VolumeState
from engine.drivers.interfaces.snapshots import PathKind, SnapshotReader
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, Rejected
from engine.lib.gocompat.units import human_size
from engine.operations.volume.snapshots import SnapshotOperations
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import data_in, has_own_files, no_snapshots_of, normalized
from engine.planning.upgrade.data import Obstacle, ProjectMounts
from engine.reactors.settings import LiveSettings
from engine.reactors.volume.freezing import users_of


@dataclasses.dataclass
class Coverage:
    """Which volumes and folders the snapshot of a project would include, and which not.

    Attributes:
        sources: The volumes and folders that the snapshot includes.
        absent: The volumes and folders that do not exist yet.
        unsaved: The volumes and folders that the project can write but the snapshot leaves out, each with the reason.
        refusals: Why the upgrade must not begin.
    """

    sources: list[VolumeState | Folder] = dataclasses.field(default_factory=list)
    absent: list[Data] = dataclasses.field(default_factory=list)
    unsaved: dict[Data, str] = dataclasses.field(default_factory=dict)
    refusals: list[Omission] = dataclasses.field(default_factory=list)


class DataSurvey:
    """Examines the volumes and folders of projects. It changes nothing."""

    def __init__(
        self, store: StateStore, settings: LiveSettings, snapshots: SnapshotOperations, files: SnapshotReader
    ) -> None:
        self._store = store
        self._settings = settings
        self._snapshots = snapshots
        self._files = files

    async def non_data(self, mounts: ProjectMounts) -> list[Data]:
        """Return the writable bind mounts that cannot be in a snapshot: system paths, sockets and single files."""
        found: list[Data] = []
        for folder in (data for data in mounts.writable if isinstance(data, Folder)):
            try:
                if await self._files.kind_of(folder.name) in (PathKind.FILE, PathKind.SYSTEM):
                    found.append(folder)
            except DriverError:  # It counts as data, and `coverage` reports the error.
                continue
        return sorted(found, key=lambda data: data.name)

    async def coverage(
        self,
        mounts: ProjectMounts,
        covered: Sequence[Data],
        containers: Sequence[ContainerState],
        files: Sequence[str],
        *,
        is_for_export: bool = False,
    ) -> Coverage:
        """Find out which of a project's volumes and folders can have a snapshot, and what prevents it for the others.

        Args:
            mounts: The project's mounts.
            covered: The volumes and folders that should get a snapshot.
            containers: The project's containers.
            files: The paths of Compose files, in addition to those in the labels of the containers.
            is_for_export: The snapshot is not restored in place, so a folder that a label names may be on a share, and
                such a volume may be in use by other containers.
        """
        labelled = ((state.config.labels or {}).get(CONFIG_FILES_LABEL, "").split(",") for state in containers)
        compose_files = {normalized(path) for paths in (files, *labelled) for path in paths if path.startswith("/")}
        own_ids = {state.container_id for state in containers}
        coverage = Coverage(unsaved={data: "by its label" for data in mounts.excluded if mounts.can_write(data)})
        obstacles: list[Obstacle] = []
        for data in covered:
            try:
                is_forced = is_for_export and data in mounts.included
                found = await (
                    self._find_folder(data, mounts, own_ids, compose_files, may_be_share=is_forced)
                    if isinstance(data, Folder)
                    else self._find_volume(data, mounts, own_ids, may_have_other_users=is_forced)
                )
            except (DriverError, Rejected) as error:
                found = Obstacle(data, error.message)
            if isinstance(found, Obstacle):
                obstacles.append(found)
            elif found is None:
                coverage.absent.append(data)
            else:
                coverage.sources.append(found)

        sizes = await self._files.copy_sizes(
            {data_in(source): mounts.left_out_of(source.name) for source in coverage.sources}
        )
        obstacles += self._too_large({data: size.file_bytes for data, size in sizes.items()}, mounts)
        # No label can name the data of an orphan, and no new container has it.
        coverage.unsaved |= {
            obstacle.data: obstacle.problem for obstacle in obstacles if not mounts.is_labellable(obstacle.data)
        }
        coverage.refusals += mounts.refusals(
            [obstacle for obstacle in obstacles if obstacle.data not in coverage.unsaved]
        )
        blocked = {obstacle.data.name for obstacle in obstacles}
        coverage.sources = [source for source in coverage.sources if source.name not in blocked]
        if not coverage.refusals:
            copies = {data: size.copy_bytes for data, size in sizes.items() if data.name not in blocked}
            coverage.refusals += await self._lack_of_room(copies)
        return coverage

    async def _find_volume(
        self, data: Volume, mounts: ProjectMounts, own_ids: Collection[str], *, may_have_other_users: bool
    ) -> VolumeState | Obstacle | None:
        if (planned := mounts.volumes.get(data.name)) and not has_own_files(planned):
            return Obstacle(data, no_snapshots_of(planned))
        if (volume := self._store.views.volumes.get(data.name)) is None:
            return None
        for _, user in () if may_have_other_users else users_of(self._store, [data]):
            if user.container_id not in own_ids and not is_stopped(user):
                problem = f"{user.name} is not a service of the project, and uses the volume {data.name}"
                return Obstacle(data, problem, remedy=f"stop {user.name} during the upgrade")
        if not await self._files.can_swap(data.name) and (problems := await self._snapshots.shares_among([data])):
            return Obstacle(data, problems[0])
        return volume

    async def _find_folder(
        self,
        data: Folder,
        mounts: ProjectMounts,
        own_ids: Collection[str],
        compose_files: Collection[str],
        *,
        may_be_share: bool,
    ) -> Folder | Obstacle | None:
        if await self._files.kind_of(data.name) is PathKind.MISSING:
            for mount in mounts.of(data):
                if mount.container is not None and mount.container.has_been_started:
                    problem = f"the folder {data.name} of {mount.service} is gone"
                    return Obstacle(data, problem, remedy="mount its disk, or create it again")
            return None
        if (real_path := await self._files.real_path(data.name)) != data.name:
            remedy = (
                f"name it {real_path} in the Compose file, or if its path is relative enter the project with `cd -P`, "
                "and then recreate its containers with `docker compose up -d`"
            )
            return Obstacle(data, f"the path of the folder {data.name} has a symbolic link", remedy=remedy)
        folder = await self._files.find_folder(data.name)
        if not may_be_share and (problems := await self._snapshots.shares_among([folder])):
            return Obstacle(data, problems[0])
        if data not in mounts.included and any(is_within(Folder(path), data) for path in compose_files):
            problem = f"the folder {data.name} has the Compose file, which a rollback would restore too"
            return Obstacle(data, problem, may_include=True)
        await self._snapshots.check_folders([folder], own_ids, may_pause=True)
        return folder

    def _too_large(self, file_bytes: Mapping[Data, int], mounts: ProjectMounts) -> Iterator[Obstacle]:
        limit = self._settings.config.folder_snapshot_bytes_max
        included = {data.name for data in mounts.included}
        for data, size in file_bytes.items():
            if size > limit and data.name not in included:
                name = mounts.describe(data)
                problem = f"the {data.kind} {name} has {human_size(size)}, which is more than {human_size(limit)}"
                yield Obstacle(Folder(data.name) if isinstance(data, Folder) else data, problem, may_include=True)

    async def _lack_of_room(self, copy_bytes: Mapping[Data, int]) -> list[Omission]:
        """Refuse if space is short. A volume is copied again for its restore, but a folder is restored in place."""
        needed = sum(size * (2 if isinstance(data, Volume) else 1) for data, size in copy_bytes.items())
        if needed <= (free := await self._files.free_bytes()):
            return []
        room = f"{human_size(free)} is free beyond the disk's reserve"
        text = f"the snapshot and its restore need up to {human_size(needed)}, and {room}"
        advice = "Free space in the data root, or leave out media and caches with the label `ishmael.snapshot: -PATH`."
        return [Omission(key="room", text=text, advice=advice, exit_code=ExitCode.INCOMPLETE)]
