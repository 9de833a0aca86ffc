"""Gives cluster volumes to tasks, and publishes each on the nodes of its tasks (docs/design/cluster-volumes.md)."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence

from engine.aggregates.decider import Command
from engine.aggregates.swarm.node import NodeState, NodeStatus
from engine.aggregates.swarm.task import Phase, TaskState, VolumeAttachment
from engine.aggregates.swarm.volume import (
    ClusterVolumeState,
    ClusterVolumeStatus,
    PublishState,
    PublishVolume,
    WithdrawVolume,
    call_outcome,
)
from engine.aggregates.values.container.config import Mount
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import CsiNode, NodeID
from engine.aggregates.values.swarm.cluster_volume import CsiVolume, VolumeInfo
from engine.planning.swarm.orchestration.draft import STEP_COMMANDS
from engine.projections.swarm.views import ClusterViews

GROUP = "group:"
"""Begins the source of a mount that takes any volume of a group."""


class VolumeBook:
    """Hands out volumes, for one transaction."""

    def __init__(self, views: ClusterViews) -> None:
        self._views = views
        self._by_source: dict[str, list[ClusterVolumeState]] = {}
        self._users: dict[str, set[NodeID]] = defaultdict(set)
        """The nodes with tasks, by volume."""
        self._written: set[str] = set()
        self._on_node: dict[tuple[NodeID, str], set[str]] = defaultdict(set)
        """The volumes, by node and plugin."""
        for volume in views.volumes:
            for source in (volume.name, GROUP + volume.settings.spec.group):
                self._by_source.setdefault(source, []).append(volume)
            for node_id in volume.publications:
                self._on_node[node_id, _plugin(volume)].add(volume.id)
            for task in views.tasks.of(volume.id):
                if task.occupies:
                    self.take(task.node_id, [each for each in task.volumes if each.id == volume.id])

    def choose(self, mounts: Sequence[Mount], node: NodeState) -> tuple[VolumeAttachment, ...] | str:
        """Return a volume for each mount, or why the node cannot have one."""
        chosen: list[VolumeAttachment] = []
        for mount in mounts:
            reason = f"volume {mount.source} not found"
            for volume in self._by_source.get(mount.source, ()):
                objection = (
                    _unavailable(volume)
                    or self._unreachable(volume, node, chosen)
                    or self._sharing_conflict(volume, node.id, mount, chosen)
                )
                if not objection:
                    chosen.append(
                        VolumeAttachment(
                            id=volume.id, source=mount.source, target=mount.target, read_only=mount.read_only
                        )
                    )
                    break
                reason = f"volume {volume.name} {objection}" + (f": {volume.trouble}" if volume.trouble else "")
            else:
                return reason
        return tuple(chosen)

    def take(self, node_id: NodeID, attachments: Iterable[VolumeAttachment]) -> None:
        for each in attachments:
            self._users[each.id].add(node_id)
            self._on_node[node_id, _plugin(self._views.volumes.find(each.id))].add(each.id)
            if not each.read_only:
                self._written.add(each.id)

    def _unreachable(self, volume: ClusterVolumeState, node: NodeState, chosen: Sequence[VolumeAttachment]) -> str:
        csi, plugin = _csi_of(node, volume), _plugin(volume)
        if csi is None:
            return f"needs the plugin {plugin}, with an id of its own for the node"
        places = volume.info.accessible_topology if volume.info else ()
        if places and not any(each.segments.items() <= csi.topology.items() for each in places):
            return "is in another topology"
        held = self._on_node[node.id, plugin] | {
            each.id for each in chosen if _plugin(self._views.volumes.find(each.id)) == plugin
        }
        return (
            "exceeds the node's limit of volumes" if volume.id not in held and 0 < csi.volumes_max <= len(held) else ""
        )

    def _sharing_conflict(
        self, volume: ClusterVolumeState, node_id: NodeID, mount: Mount, chosen: Sequence[VolumeAttachment]
    ) -> str:
        mode, users = volume.settings.spec.access_mode, self._users[volume.id]
        own = [each for each in chosen if each.id == volume.id]
        if mode.sharing == "readonly" and not mount.read_only:
            return "is read-only"
        writes_alone = mode.sharing == "onewriter" and not mount.read_only
        if (
            (mode.sharing == "none" and (users or own))
            or (mode.scope == "single" and users - {node_id})
            or (writes_alone and (volume.id in self._written or not all(each.read_only for each in own)))
        ):
            return self._held_by(users, "is in use")
        if (here := volume.publications.get(node_id)) and here.is_withdrawn:
            return "is being unpublished"
        # Another node may still have it mounted, with data that it has not written yet.
        is_exclusive = mode.scope == "single" or mode.sharing == "none"
        leaving = [
            key
            for key, each in volume.publications.items()
            if key != node_id and (is_exclusive or (writes_alone and each.is_written))
            if key not in users or self._is_down(key)
        ]
        return self._held_by(leaving, "is being unpublished") if leaving else ""

    def _is_down(self, node_id: NodeID) -> bool:
        node = self._views.nodes.get(node_id)
        return node is not None and node.status is NodeStatus.DOWN

    def _held_by(self, holders: Iterable[NodeID], words: str) -> str:
        down = min(filter(self._is_down, holders), default="")
        return f"stays on node {down}, which is down, until that returns or is removed" if down else words


def _unavailable(volume: ClusterVolumeState) -> str:
    if volume.status is not ClusterVolumeStatus.READY:
        return "is not created yet" if volume.status is ClusterVolumeStatus.CREATING else "is being removed"
    return {"pause": "is paused", "drain": "is drained"}.get(volume.settings.spec.availability, "")


def _plugin(volume: ClusterVolumeState) -> str:
    return volume.settings.driver.removesuffix(":latest")


def _csi_of(node: NodeState, volume: ClusterVolumeState) -> CsiNode | None:
    """A node chooses its own CSI id. An empty one would stand for all nodes, and another's for that node."""
    found = next((each for each in node.description.csi if volume.settings.is_of(each.plugin) and each.node_id), None)
    others = (each.csi_node_id for key, each in volume.publications.items() if key != node.id)
    return found if found is not None and found.node_id not in others else None


def volume_objection(views: ClusterViews, task: TaskState) -> str:
    """Return why a task cannot keep its volumes, or ""."""
    for each in task.volumes:
        volume, node = views.volumes.get(each.id), views.nodes.get(task.node_id)
        if volume is None or volume.status is not ClusterVolumeStatus.READY:
            return f"its volume {each.source} was removed"
        if volume.settings.spec.availability == "drain":
            return f"its volume {volume.name} is drained"
        if node is not None and node.id not in volume.publications and _csi_of(node, volume) is None:
            return f"its node no longer has the plugin {volume.settings.driver}"
    return ""


def plan_publications(views: ClusterViews, now: int) -> tuple[Command, ...]:
    """Publish each volume on the nodes of its tasks, and withdraw it from all others."""
    ready = (volume for volume in views.volumes if volume.status is ClusterVolumeStatus.READY)
    return tuple(itertools.islice((each for volume in ready for each in _changes(views, volume, now)), STEP_COMMANDS))


def _changes(views: ClusterViews, volume: ClusterVolumeState, now: int) -> Iterator[Command]:
    needed = {task.node_id for task in views.tasks.of(volume.id) if task.occupies}
    writers = {
        task.node_id
        for task in views.tasks.of(volume.id)
        if task.occupies and any(each.id == volume.id and not each.read_only for each in task.volumes)
    }
    settled = {key for key, each in volume.publications.items() if each.is_written or key not in writers}
    for node in filter(None, map(views.nodes.get, sorted(needed - settled))):
        if csi := _csi_of(node, volume):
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


def for_plugin(
    views: ClusterViews, volume: ClusterVolumeState, decrypt: Callable[[EncryptedValue], bytes]
) -> CsiVolume:
    """Return the volume with the values of its secrets and options."""
    volume = volume.opened(decrypt)
    found = {each.key: views.secrets.get(each.secret) for each in volume.settings.spec.secrets}
    secrets = {key: decrypt(each.value) for key, each in found.items() if each is not None and each.value is not None}
    return CsiVolume(id=volume.id, settings=volume.settings, info=volume.info or VolumeInfo(), secrets=secrets)
