"""Decides which backups are concerned when the engine creates the missing source of a bind mount. Pure."""

from collections.abc import Iterable, Iterator

from engine.aggregates.backup import BackupState, ReportFolderMissing, ServiceMount
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import owning_project, service_name
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.volume.folders import Folder, is_within


def reports_if_missing(
    container: ContainerState, point: MountPoint, real_path: str, backups: Iterable[BackupState]
) -> Iterator[ReportFolderMissing]:
    """Yield a report for each path at which preparing a bind could put an empty folder in place of a saved one.

    Those are the saved folders of any project at or above the source. So is the source itself, if the container's
    service had a saved folder at this mount, as after a typing error in the Compose file. A report applies only if its
    path is missing. `real_path` is where the source of `point` leads.
    """
    labels = container.config.labels
    project, mount = owning_project(labels), ServiceMount(service_name(labels), point.destination)
    sources = (Folder(point.source), Folder(real_path))
    for backup in backups:
        for folder in backup.folders:
            paths = {path for path in folder.paths if any(is_within(source, Folder(path)) for source in sources)}
            if backup.project == project and mount in folder.mounts:
                paths.add(real_path)
            for path in sorted(paths):
                yield ReportFolderMissing(project=backup.project, path=path, former_identity=folder.identity)
