"""Divides the engine's containers and volumes into the projects of `docker backup`, and finds what is left. Pure.

Beside Compose's projects there are `container:NAME`, `stack:NAME`, `service:NAME` and OTHER_VOLUMES.
"""

from collections import defaultdict
from collections.abc import Mapping
from typing import NamedTuple

from engine.aggregates.container.restart import has_policy
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import PROJECT_LABEL, is_one_off, is_project_name, lone_project
from engine.aggregates.values.protection import ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import SERVICE_NAME_LABEL, STACK_LABEL, TASK_LABEL
from engine.formats.project.inventory import OTHER_VOLUMES, LeftOut
from engine.lib.clock import SECOND_NS
from engine.planning.container.status import is_stopped
from engine.planning.snapshot import has_own_files, places_of, source_of
from engine.projections.views import Views

_LASTING_NS = 86_400 * SECOND_NS


class Scope(NamedTuple):
    """What is saved at one moment. `volumes` are saved even if none of the containers mounts them."""

    containers: list[ContainerState]
    volumes: list[str]


def backup_scopes(views: Views, now_ns: int) -> dict[str, Scope]:
    """Return the scope of each project."""
    scopes: dict[str, Scope] = defaultdict(lambda: Scope([], []))
    services = set()
    for state in sorted(views.containers, key=lambda state: (is_stopped(state), -state.created_at)):
        service = (state.config.labels or {}).get(SERVICE_NAME_LABEL) if is_task(state) else None
        if (project := _project_of(state, views, now_ns)) and not (service in services and is_stopped(state)):
            scopes[project].containers.append(state)
        if service:  # The swarm keeps the containers of former tasks, whose mounts may be gone.
            services.add(service)
    mounted = {point.name for scope in scopes.values() for state in scope.containers for point in state.mounts}
    for volume in views.volumes:
        owners = (volume.labels.get(PROJECT_LABEL, ""), f"stack:{volume.labels.get(STACK_LABEL, '')}")
        if owner := next((name for name in owners if name in scopes), ""):
            scopes[owner].volumes.append(volume.name)
        elif has_own_files(volume) and not volume.anonymous and volume.name not in mounted:
            scopes[OTHER_VOLUMES].volumes.append(volume.name)
    return dict(scopes)


def is_task(state: ContainerState) -> bool:
    return TASK_LABEL in (state.config.labels or {})


def _is_orchestrated(state: ContainerState) -> bool:
    return any(label in (state.config.labels or {}) for label in ORCHESTRATOR_LABELS)


def _project_of(state: ContainerState, views: Views, now_ns: int) -> str:
    """Return "" for a container that is not saved."""
    labels = state.config.labels or {}
    if is_task(state):
        name = f"stack:{labels[STACK_LABEL]}" if STACK_LABEL in labels else f"service:{labels.get(SERVICE_NAME_LABEL)}"
        return name if is_project_name(name.partition(":")[2]) else ""
    if _is_orchestrated(state):
        return ""
    project, image = labels.get(PROJECT_LABEL, ""), views.images.get(state.image_id)
    # Compose also labels the images that it builds.
    is_own_label = project == state.project or image is None or (image.labels or {}).get(PROJECT_LABEL) != project
    if is_project_name(project) and is_own_label and not is_one_off(labels):
        return project
    ran_ns = state.started_at and (now_ns if state.alive else state.finished_at) - state.started_at
    saved = views.backups.get(name := lone_project(state.name))
    is_known = state.is_from_backup or (saved is not None and saved.succeeded_at > 0)
    return name if has_policy(state.host.restart_policy) or ran_ns >= _LASTING_NS or is_known else ""


def left_out(scopes: Mapping[str, Scope], views: Views) -> dict[str, LeftOut]:
    """Return each volume and each writable bind that is in no project's inventory, with the reason."""
    saved = {state.container_id: state for scope in scopes.values() for state in scope.containers}
    covered = {name for scope in scopes.values() for name in scope.volumes}
    found = {str(volume.name): LeftOut.UNUSED if volume.anonymous else LeftOut.ELSEWHERE for volume in views.volumes}
    for state in views.containers:
        for point in (point for point in state.listed_mounts if source_of(point, views)):
            names = [data.name for data in places_of(state, point, views)]
            if state.container_id in saved:
                covered.update((point.name, *names))
            elif point.rw or point.name:
                found[names[-1]] = LeftOut.ORCHESTRATED if _is_orchestrated(state) else LeftOut.SHORT_LIVED
    return {name: reason for name, reason in sorted(found.items()) if name not in covered}
