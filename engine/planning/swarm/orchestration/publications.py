"""Publishes each cluster volume on the nodes of its tasks (docs/internals/design/cluster-volumes.md)."""

import itertools
from collections.abc import Iterator

from engine.aggregates.decider import Command
from engine.aggregates.swarm.task import Phase
from engine.aggregates.swarm.volume import (
    ClusterVolumeState,
    ClusterVolumeStatus,
    PublishState,
    PublishVolume,
    WithdrawVolume,
    call_outcome,
)
from engine.planning.swarm.orchestration.draft import STEP_COMMANDS
from engine.planning.swarm.volumes import csi_node_for
from engine.projections.swarm.views import SwarmViews


def plan_publications(views: SwarmViews, now: int) -> tuple[Command, ...]:
    """Publish each volume on the nodes of its tasks, and withdraw it from all others."""
    ready = (volume for volume in views.volumes if volume.status is ClusterVolumeStatus.READY)
    return tuple(
        itertools.islice(
            (command for volume in ready for command in _publication_commands(views, volume, now)), STEP_COMMANDS
        )
    )


def _publication_commands(views: SwarmViews, volume: ClusterVolumeState, now: int) -> Iterator[Command]:
    needed = {task.node_id for task in views.tasks.of(volume.id) if task.occupies}
    writers = {
        task.node_id
        for task in views.tasks.of(volume.id)
        if task.occupies and any(use.id == volume.id and not use.read_only for use in task.volumes)
    }
    settled = {key for key, published in volume.publications.items() if published.is_written or key not in writers}
    for node in filter(None, map(views.nodes.get, sorted(needed - settled))):
        if csi := csi_node_for(node, volume):
            yield PublishVolume(
                volume_id=volume.id, at=now, node_id=node.id, csi_node_id=csi.node_id, is_written=node.id in writers
            )
    # A failed task that is still wanted gets a successor soon. Attaching again may take minutes.
    needed |= {
        task.node_id for task in views.tasks.of(volume.id) if task.is_wanted and task.seen.phase is not Phase.COMPLETE
    }
    for node_id, publication in volume.publications.items():
        if node_id not in needed and not publication.is_withdrawn:
            yield WithdrawVolume(volume_id=volume.id, at=now, node_id=node_id)
        elif publication.state is PublishState.UNMOUNTING and views.nodes.get(node_id) is None:
            yield call_outcome(volume, node_id, now)
