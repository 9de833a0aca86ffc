"""Keeps `docker undo` from running a container on data that is of another version. Pure.

An upgrade changes containers and their data together, and so does its rollback. An undo would bring back only the
containers: the old version on migrated data, or a failed release on the data that was just saved from it.
"""

from msgspec.structs import replace

from engine.aggregates.kept import RemovedObject
from engine.aggregates.values.container.compose import lone_project, project_of
from engine.aggregates.values.ids import short
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.planning.undo.restore import Selection, left_stopped
from engine.projections.views import Views


def without_other_versions(selection: Selection, views: Views) -> Selection:
    """Return the selection, changed so that no container starts that an upgrade or a rollback has removed.

    Raises:
        Rejected: CONFLICT if such a container would take the place of its successor.
    """
    records = []
    notes = list(selection.notes)
    for record in selection.records:
        removed = record.removed
        if removed.is_of_upgrade:
            if views.containers.named(removed.name):
                raise Rejected(Reason.CONFLICT, _refusal(removed))
            notes.append(
                f"{removed} is not started, because an upgrade or a rollback has removed it, "
                "and its data may now be of another version"
            )
            removed = left_stopped(removed)
        records.append(replace(record, removed=removed))
    return replace(selection, records=tuple(records), notes=tuple(notes))


def _refusal(removed: RemovedObject) -> str:
    labels = removed.container.config.labels if removed.container else None
    project = project_of(labels) or lone_project(removed.name)
    return shell.message(
        t"{removed} was replaced by an upgrade or a rollback, so its data may now be of another version. "
        t"`docker rollback {project}` takes an upgrade back. To restore an earlier removal, find its id with "
        t"`docker undo --list`. To read this container's files, restore it under another name with "
        t"`docker undo {short(removed.key)} --as NAME`, which does not start it"
    )
