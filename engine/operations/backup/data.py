"""Takes the snapshot of a whole Compose project, for `docker backup` and `docker snapshot --project`.

The snapshot includes the same volumes and folders as the one that `docker upgrade` takes: those that the project can
write, except system paths, single files and those that a label excludes (planning/upgrade/data.py).
"""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Cause
from engine.aggregates.snapshot import ProjectData
from engine.aggregates.values.container.compose import PROJECT_LABEL, RECREATE, service_name
from engine.aggregates.values.volume.folders import Data, Folder, Volume
from engine.drivers.interfaces.host import ProcessTable
from engine.drivers.interfaces.snapshots import PathKind, Progress, SnapshotReader
from engine.eventlog.store import StateStore
from engine.lib.errors import Reason, Rejected
from engine.operations.upgrade.survey import Coverage, DataSurvey
from engine.operations.volume.snapshots import SnapshotOperations, SnapshotTerms
from engine.planning.snapshot import data_in, source_of
from engine.planning.upgrade.data import ProjectMounts
from engine.planning.upgrade.wanted import WantedService


class Inventory(NamedTuple):
    """A Compose project's containers, and the volumes and folders that they mount, at one moment.

    Attributes:
        non_data: The writable bind mounts that cannot be in a snapshot: system paths, sockets and single files.
    """

    project: str
    containers: Sequence[ContainerState]
    mounts: ProjectMounts
    non_data: Sequence[Data]
    coverage: Coverage


class ProjectSnapshots:
    """Finds the volumes and folders of Compose projects, and takes snapshots of them.

    Methods raise Rejected and DriverError.
    """

    def __init__(
        self,
        store: StateStore,
        survey: DataSurvey,
        snapshots: SnapshotOperations,
        files: SnapshotReader,
        processes: ProcessTable,
    ) -> None:
        self._store = store
        self._survey = survey
        self._snapshots = snapshots
        self._files = files
        self._processes = processes

    async def inventory(
        self, project: str, services: Mapping[str, WantedService], compose_files: Sequence[str] = ()
    ) -> Inventory:
        """Find a Compose project's containers, and the volumes and folders that its snapshot would include.

        `services` are the services of the Compose file. If there are none, the labels on the existing containers decide
        which folders are excluded, and all volumes are included. A volume or folder that cannot have a snapshot is
        then listed in `coverage.unsaved` instead of `coverage.refusals`.
        """
        containers = self._store.views.containers.of_scope(f"project/{project}")
        if not containers:
            remedy = "after `docker compose down`, run `docker compose create` first"
            raise Rejected(Reason.NOT_FOUND, f"no container belongs to the project {project}; {remedy}")
        mounts = ProjectMounts(containers, services, self._store.views)
        if not services:
            mounts.include_all_volumes()
        non_data = await self._survey.non_data(mounts)
        await self.check_folders(containers, mounts.writable.difference(non_data))
        coverage = await self._survey.coverage(
            mounts, mounts.covered(non_data), containers, compose_files, is_for_export=True
        )
        return Inventory(project, containers, mounts, non_data, coverage)

    async def check_folders(self, containers: Sequence[ContainerState], data: Collection[Data]) -> None:
        """Raise Rejected if a host folder in `data` is gone or was replaced since a container started on it.

        A folder counts as replaced if a running container still has another directory mounted than the one that is at
        the path now, for example after a disk was unmounted.
        """
        for state, point in ((user, point) for user in containers for point in user.mounts):
            folder = source_of(point, self._store.views)
            if not (isinstance(folder, Folder) and folder in data and state.has_been_started):
                continue
            source = posixpath.join(folder.name, point.subpath)
            if await self._files.kind_of(folder.name) is PathKind.MISSING:
                problem = "is gone"
            elif state.alive and await self._processes.has_other_mount(state.pid, point.destination, source):
                problem = "is not the one on which it has started"
            else:
                continue
            remedy = f"mount its disk or move it back; if the change was meant, accept it with {RECREATE}"
            raise Rejected(Reason.CONFLICT, f"the path {folder.name} of {state.name} {problem}: {remedy}")

    async def take(
        self, inventory: Inventory, name: str, terms: SnapshotTerms, progress: Progress, cause: Cause
    ) -> list[str]:
        """Snapshot the volumes and folders in `inventory.coverage.sources`, all at the same moment.

        Return the reference of each snapshot, such as `shop_db@NAME`. Raises Rejected if there is nothing to save.
        """
        sources = inventory.coverage.sources
        if not sources:
            reasons = "".join(f"; {warning}" for warning in self.warnings(inventory))
            raise Rejected(Reason.INVALID, f"the project {inventory.project} has no data for a snapshot{reasons}")
        images = {}
        for state in inventory.containers:
            digests = self._store.views.images.names_of(state.image_id).digests
            images[service_name(state.config.labels) or state.name] = min(digests, default=state.image_id)
        terms = terms._replace(
            project=ProjectData(
                name=inventory.project, sources=tuple(source.name for source in sources), images=images
            ),
            left_out={source.name: inventory.mounts.left_out_of(source.name) for source in sources},
            has_any_size=True,
        )
        return await self._snapshots.create(sources, name, progress, cause, terms)

    def unused_volumes(self, inventory: Inventory) -> list[str]:
        """Return the project's volumes that none of its services mounts."""
        own = (
            volume.name for volume in self._store.views.volumes if volume.labels.get(PROJECT_LABEL) == inventory.project
        )
        return [name for name in own if name not in inventory.mounts.volumes]

    def warnings(self, inventory: Inventory) -> Iterator[str]:
        """Yield warnings about volumes and paths that would be lost if the project were moved to another host.

        Such a move uses an archive of the project's snapshot. The archive lacks, for example, the volumes of
        plugins. Read-only bind mounts are missing too, but get no warning.
        """
        mounts = inventory.mounts
        for data, reason in inventory.coverage.unsaved.items():
            yield f"{mounts.describe(data)} is left out: {reason}"
        for data in inventory.non_data:
            yield f"{data.name} is left out: system paths and single files cannot be saved"
        for name in self.unused_volumes(inventory):
            yield f"volume {name} is left out: no container of the project has it"
        saved = set(map(data_in, inventory.coverage.sources))
        for name, volume in mounts.volumes.items():
            if Volume(name) in saved and volume.anonymous:
                problem = "it is saved, but Compose will not find it after an import"
                yield f"volume {mounts.describe(Volume(name))} is anonymous: {problem}"
