"""Decides what happens to each container when the supervisor process is replaced. Pure.

Running containers are stopped for that, and most are started again afterwards. The replacement must wait for jobs that
cannot safely be repeated.
"""

from collections.abc import Iterator, Sequence

import msgspec

from engine.aggregates.container import shared_namespaces
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import (
    depends_on,
    is_hook,
    is_one_off,
    project_of,
    service_of,
)
from engine.aggregates.values.container.dependencies import Need
from engine.aggregates.values.ids import ContainerID
from engine.aggregates.values.protection import ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.planning.container.start_order import DependencyGraph
from engine.planning.container.status import is_stopped, status_of


class Fate(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What happens to a running container when the supervisor is replaced.

    Attributes:
        is_resumed: The container is started again afterwards.
        note: A remark for the user, such as why the container is not started again; or "".
    """

    id: ContainerID
    name: str
    is_resumed: bool
    note: str = ""


def is_resumable(state: ContainerState) -> bool:
    """Return whether the engine tries to start a container again after stopping it to replace the supervisor."""
    return not _why_not_resumable(state)


def _why_not_resumable(state: ContainerState) -> str:
    labels = state.config.labels or {}
    is_ending = state.stop is not None and (state.manually_stopped or state.has_timed_out)
    if TASK_LABEL in labels:
        return "it is a task, which the swarm replaces"
    if labels.keys() & ORCHESTRATOR_LABELS:
        return "it is left to its orchestrator"
    if state.host.auto_remove:
        return "it has --rm, so it is removed with its anonymous volumes"
    if is_one_off(labels):
        return "it is a command of `compose run`"
    if is_ending or state.status is Status.REMOVING:
        return "it is being stopped already"
    return ""


def fates(containers: Sequence[ContainerState]) -> list[Fate]:
    """Return what a replacement of the supervisor process would do to each container that runs or is about to.

    Each container comes after its dependencies, except within a cycle.
    """
    found: dict[ContainerID, Fate] = {}
    for state in DependencyGraph(containers).in_start_order(state for state in containers if not is_stopped(state)):
        reason = _why_not_resumable(state)
        for owner_id in shared_namespaces.dependencies(state):
            if not reason and not (owner_id in found and found[owner_id].is_resumed):
                reason = "it needs the namespace or link of a container that will not run"
        note = reason or ("it is paused now, and will not be afterwards" if status_of(state) == "paused" else "")
        found[state.container_id] = Fate(id=state.container_id, name=state.name, is_resumed=not reason, note=note)
    return list(found.values())


def unfinished_jobs(containers: Sequence[ContainerState]) -> Iterator[ContainerState]:
    """Yield the running containers that do one-time work for Compose.

    These are hooks, and services that another service waits for with `service_completed_successfully`. They may be
    migrating data, so they must not be interrupted and run again.
    """
    awaited = {
        f"{project_of(state.config.labels)}/{service}"
        for state in containers
        for service, need in depends_on(state.config.labels).items()
        if need is Need.COMPLETED
    }
    for state in containers:
        labels = state.config.labels
        if not is_stopped(state) and (is_hook(labels) or service_of(labels) in awaited):
            yield state
