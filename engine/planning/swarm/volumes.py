"""Gives cluster volumes to tasks (docs/internals/design/cluster-volumes.md)."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

from engine.aggregates.swarm.node import NodeState, NodeStatus
from engine.aggregates.swarm.task import ABOUT_NODE, TaskState, VolumeAttachment
from engine.aggregates.swarm.volume import (
    ClusterVolumeState,
    ClusterVolumeStatus,
)
from engine.aggregates.values.container.config import Mount
from engine.aggregates.values.encrypted import EncryptedValue
from engine.aggregates.values.swarm.cluster import CsiNode, NodeID
from engine.aggregates.values.swarm.cluster_volume import CsiVolume, VolumeInfo
from engine.projections.swarm.views import SwarmViews

GROUP = "group:"
"""The prefix of a mount source that stands for any volume of a group, as in `group:databases`."""


class VolumeBook:
    """Chooses cluster volumes for tasks while one transaction is planned."""

    def __init__(self, views: SwarmViews) -> None:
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
                    self.take(task.node_id, [use for use in task.volumes if use.id == volume.id])

    def choose(self, mounts: Sequence[Mount], node: NodeState) -> tuple[VolumeAttachment, ...] | str:
        """Choose a cluster volume for each mount of a task on this node. If a mount can get none, return the reason."""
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
                reason = f"volume {volume.name} {objection}" + (
                    f": {volume.pending_error}" if volume.pending_error else ""
                )
            else:
                return reason
        return tuple(chosen)

    def take(self, node_id: NodeID, attachments: Iterable[VolumeAttachment]) -> None:
        for use in attachments:
            self._users[use.id].add(node_id)
            self._on_node[node_id, _plugin(self._views.volumes.find(use.id))].add(use.id)
            if not use.read_only:
                self._written.add(use.id)

    def _unreachable(self, volume: ClusterVolumeState, node: NodeState, chosen: Sequence[VolumeAttachment]) -> str:
        csi = csi_node_for(node, volume)
        plugin = _plugin(volume)
        if csi is None:
            return f"needs the plugin {plugin}, with a unique id for the node"
        topologies = volume.info.accessible_topology if volume.info else ()
        if topologies and not any(topology.segments.items() <= csi.topology.items() for topology in topologies):
            return "is in another topology"
        on_node = self._on_node[node.id, plugin] | {
            use.id for use in chosen if _plugin(self._views.volumes.find(use.id)) == plugin
        }
        return (
            "exceeds the node's limit of volumes"
            if volume.id not in on_node and 0 < csi.volumes_max <= len(on_node)
            else ""
        )

    def _sharing_conflict(
        self, volume: ClusterVolumeState, node_id: NodeID, mount: Mount, chosen: Sequence[VolumeAttachment]
    ) -> str:
        mode = volume.settings.spec.access_mode
        users = self._users[volume.id]
        task_uses = [use for use in chosen if use.id == volume.id]
        if mode.sharing == "readonly" and not mount.read_only:
            return "is read-only"
        writes_alone = mode.sharing == "onewriter" and not mount.read_only
        has_other_user = mode.sharing == "none" and bool(users or task_uses)
        is_on_other_node = mode.scope == "single" and bool(users - {node_id})
        has_writer = volume.id in self._written or not all(use.read_only for use in task_uses)
        if has_other_user or is_on_other_node or (writes_alone and has_writer):
            return self._held_by(users, "is in use")
        if (local := volume.publications.get(node_id)) and local.is_withdrawn:
            return "is being unpublished"
        # Another node may still have it mounted, with data that it has not written yet.
        is_exclusive = mode.scope == "single" or mode.sharing == "none"
        leaving = [
            key
            for key, publication in volume.publications.items()
            if key != node_id and (is_exclusive or (writes_alone and publication.is_written))
            if key not in users or self._is_down(key)
        ]
        return self._held_by(leaving, "is being unpublished") if leaving else ""

    def _is_down(self, node_id: NodeID) -> bool:
        node = self._views.nodes.get(node_id)
        return node is not None and node.status is NodeStatus.DOWN

    def _held_by(self, holders: Iterable[NodeID], default: str) -> str:
        down = min(filter(self._is_down, holders), default="")
        return f"stays on node {down}, which is down, until that node returns or is removed" if down else default


def _unavailable(volume: ClusterVolumeState) -> str:
    if volume.status is not ClusterVolumeStatus.READY:
        return "is not created yet" if volume.status is ClusterVolumeStatus.CREATING else "is being removed"
    return {"pause": "is paused", "drain": "is drained"}.get(volume.settings.spec.availability, "")


def _plugin(volume: ClusterVolumeState) -> str:
    return volume.settings.driver.removesuffix(":latest")


def csi_node_for(node: NodeState, volume: ClusterVolumeState) -> CsiNode | None:
    """Return how a volume's CSI plugin identifies a node; None if the node lacks the plugin or its id is invalid.

    Each node reports its own CSI id, so the id is checked. An empty id would stand for all nodes, and a copied id would
    let one node pose as another.
    """
    csi = next(
        (plugin for plugin in node.description.csi if volume.settings.is_of(plugin.plugin) and plugin.node_id), None
    )
    others = (publication.csi_node_id for key, publication in volume.publications.items() if key != node.id)
    return csi if csi is not None and csi.node_id not in others else None


def volume_objection(views: SwarmViews, task: TaskState) -> str:
    """Return why a task cannot keep its volumes, or ""."""
    for use in task.volumes:
        volume = views.volumes.get(use.id)
        node = views.nodes.get(task.node_id)
        if volume is None or volume.status is not ClusterVolumeStatus.READY:
            return f"its volume {use.source} was removed"
        if volume.settings.spec.availability == "drain":
            return f"its volume {volume.name} is drained"
        if node is not None and node.id not in volume.publications and csi_node_for(node, volume) is None:
            return f"{ABOUT_NODE} no longer has the plugin {volume.settings.driver}"
    return ""


def for_plugin(views: SwarmViews, volume: ClusterVolumeState, decrypt: Callable[[EncryptedValue], bytes]) -> CsiVolume:
    """Return the volume with the values of its secrets and options."""
    volume = volume.opened(decrypt)
    by_key = {reference.key: views.secrets.get(reference.secret) for reference in volume.settings.spec.secrets}
    secrets = {
        key: decrypt(secret.value) for key, secret in by_key.items() if secret is not None and secret.value is not None
    }
    return CsiVolume(id=volume.id, settings=volume.settings, info=volume.info or VolumeInfo(), secrets=secrets)
