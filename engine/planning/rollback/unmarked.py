"""Finds the data that `rollback-with-data` would not bring back as it was before a failed update. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.labels import SNAPSHOT_LABEL, OnFailedUpdate, excluded_paths, on_failed_update
from engine.aggregates.values.volume.folders import Data, is_within, parse_data
from engine.lib.printable import abridged
from engine.planning.rollback.essential import Services
from engine.planning.rollback.members import member_of
from engine.planning.rollback.parts import parts_of
from engine.planning.snapshot import has_own_files, marked_sources, source_of, sources_of
from engine.projections.views import Views

WAYS_OUT = (
    "use `rollback` instead of `rollback-with-data` for all services, or, if other data stays marked, "
    f"exclude it with -PATH in the label {SNAPSHOT_LABEL}"
)
"""What to do about marked data that a rollback would refuse to restore. It also refuses if no data is marked."""


class UnmarkedMount(NamedTuple):
    """A writable mount that is neither marked nor excluded.

    Attributes:
        service: Its service, such as `shop/db`.
        path: Its path in the container.
        can_be_marked: It is not a volume on a device or of a plugin.
    """

    service: str
    path: str
    data: Data
    can_be_marked: bool

    @property
    def advice(self) -> str:
        """A sentence with the label to add, without a full stop."""
        problem = f"{self.path} of {self.service.rpartition('/')[2]} would not be rolled back"
        if not self.can_be_marked:
            return (
                f"{problem}, and cannot have snapshots: to accept that, add -{self.path} to its label {SNAPSHOT_LABEL}"
            )
        return f"{problem}: add {self.path} to its label {SNAPSHOT_LABEL}, or -{self.path} to exclude it"


def wants_data(state: ContainerState) -> bool:
    """Return whether a container has the label `ishmael.on-failed-update: rollback-with-data`."""
    return on_failed_update(state.config.labels or {}) is OnFailedUpdate.ROLLBACK_WITH_DATA


def unmarked_mounts(containers: Sequence[ContainerState], views: Views) -> Iterator[UnmarkedMount]:
    """Yield the mounts of a project in which a service has `rollback-with-data`, once for each source.

    All services count: a rollback returns each to its old image, and a database need not be named in `depends_on`.
    """
    if not any(map(wants_data, containers)):
        return
    members = [member_of(state, views) for state in containers]
    marked = [data for state in containers for data in marked_sources(state, views) if _can_be_marked(data, views)]
    settled = {
        source_of(point, views)
        for state in containers
        for point in state.mounts
        if point.destination in excluded_paths(state.config.labels or {})
    }
    for member, state in zip(members, containers, strict=True):
        for point in state.mounts:
            data = source_of(point, views)
            if point.rw and data and data not in settled and not any(is_within(data, other) for other in marked):
                settled.add(data)
                yield UnmarkedMount(member.service, point.destination, data, _can_be_marked(data, views))


def shared_fate_warnings(created: ContainerState, others: Sequence[ContainerState], views: Views) -> Iterator[str]:
    """Yield a warning if a new container has `rollback-with-data`, and so has another part of its project."""
    containers = [created, *others]
    members = [member_of(state, views) for state in containers] if wants_data(created) else []
    needs = Services.of(members, views).needs
    mounts = {member.service: sources_of(state, views) for member, state in zip(members, containers, strict=False)}
    marked = [parse_data(name) for member in members for name in member.marked]
    parts = parts_of({service: needs.get(service, ()) for service in mounts}, mounts, marked)
    apart = {service for part in parts if members[0].service not in part for service in part}
    with_data = (each for each in members if each.on_failure is OnFailedUpdate.ROLLBACK_WITH_DATA)
    if names := sorted({each.service.rpartition("/")[2] for each in with_data if each.service in apart}):
        problem = (
            f"A rollback of {members[0].service.rpartition('/')[2]} also takes back the data of {abridged(names, 10)}"
        )
        yield f"{problem}, because they are one project. To keep them apart, use one project for each application."


def _can_be_marked(data: Data, views: Views) -> bool:
    volume = views.volumes.get(data.name)
    return volume is None or has_own_files(volume)
