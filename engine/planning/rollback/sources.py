"""Finds the marked paths at which an update mounts another volume or folder, which may be empty. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import service_of
from engine.aggregates.values.labels import marked_paths
from engine.aggregates.values.volume.folders import Data
from engine.planning.rollback.members import last_state
from engine.planning.snapshot import marked_sources, source_of
from engine.projections.views import Views


class Switch(NamedTuple):
    """A path in a container that gets another source."""

    path: str
    old: Data
    new: Data
    is_marked: bool


def switches(old: ContainerState, sources: Mapping[str, Data], labels: Mapping[str, str], views: Views) -> list[Switch]:
    """Compare a container with the sources, by path, and the labels of its replacement. Either one can mark a path."""
    marked = marked_sources(old, views)
    return [
        Switch(path, data, sources[path], is_marked=data in marked or path in marked_paths(labels))
        for path, data in _sources_by_path(old, views).items()
        if sources.get(path, data) != data
    ]


def source_warnings(created: ContainerState, views: Views) -> Iterator[str]:
    """Yield a warning for each marked path at which a new container has another source than its service had."""
    labels = created.config.labels or {}
    service = service_of(labels)
    history = views.deployments.get(created.scope) if service else None
    members = (member for member in (history.current.members if history else ()) if member.role == created.roles[0])
    for old in filter(None, (last_state(member.container_id, views) for member in members)):
        for switch in switches(old, _sources_by_path(created, views), labels, views):
            if switch.is_marked:
                change = f"gets {switch.new.name} instead of {switch.old.name}, which keeps the former data"
                yield f"The marked path {switch.path} of {service.partition('/')[2]} {change}."


def _sources_by_path(state: ContainerState, views: Views) -> dict[str, Data]:
    return {point.destination: data for point in state.mounts if (data := source_of(point, views))}
