"""Records on which node a service's tasks have used their local volumes (engine/planning/swarm/volume_homes.py)."""

from msgspec.structs import replace

from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.swarm.volume_home import BindVolume, ReleaseVolume, VolumeHome
from engine.aggregates.values.swarm.cluster import BINDS_VOLUMES_SINCE
from engine.planning.swarm.constraints import broken_constraint
from engine.planning.swarm.orchestration.draft import Draft
from engine.planning.swarm.service_labels import DISPOSABLE, is_disposable
from engine.planning.swarm.volume_homes import node_of


def bind_volumes(draft: Draft) -> None:
    """Bind a volume when its task gets a node, and release it again if that task ends without a container."""
    if draft.views.protocol < BINDS_VOLUMES_SINCE:
        return
    service = draft.service.name
    if not draft.service.is_present and any(
        other.is_present and other.name == service for other in draft.views.services
    ):
        return  # It was deployed again, and the homes are its successor's.
    users: dict[str, list[TaskState]] = {}
    for task in draft.tasks:
        for volume, is_writable in draft.private_volumes(task).items():
            if is_writable:
                users.setdefault(volume, []).append(task)
    for volume, tasks in users.items():
        if is_disposable(draft.service.spec):
            draft.change_home(ReleaseVolume(volume=volume, service=service, reason=f"it has the label {DISPOSABLE}"))
        elif home := _home(draft, volume, tasks):
            draft.change_home(BindVolume(volume=volume, service=service, home=home))
        else:
            draft.change_home(ReleaseVolume(volume=volume, service=service, reason="no task has used it"))


def _home(draft: Draft, volume: str, tasks: list[TaskState]) -> VolumeHome | None:
    """Return the home that a volume should have, given the tasks that may write to it."""
    home = draft.homes_of(volume).get(draft.service.name)
    if home is not None:
        node = node_of(draft.views, volume, home)
        if node is not None:
            home = replace(home, node_id=node.id, hostname=node.name, engine_id=node.description.engine_id)
        there = [task for task in tasks if task.node_id == home.node_id]
        if home.is_written or any(task.seen.has_container for task in there):
            return replace(home, is_written=True)
        if any(task.occupies for task in there):
            return home
    # A task that is about to lose its node must not bind a volume that was just released.
    for task in sorted(tasks, key=lambda task: not task.is_running):
        node = draft.views.nodes.get(task.node_id) if task.is_wanted and task.occupies else None
        if node and node.status is NodeStatus.READY and not broken_constraint(node, draft.service.spec.placement):
            engine_id = node.description.engine_id
            return VolumeHome(
                node_id=node.id, hostname=node.name, engine_id=engine_id, is_written=task.seen.has_container
            )
    return None
