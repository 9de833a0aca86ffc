"""Sentences for the events of a swarm. They name nodes by id; `with_node_names` makes those readable."""

from collections.abc import Callable, Mapping

from engine.aggregates.decider import Event
from engine.aggregates.swarm import cluster, membership, network, node, service, task, task_file, volume, volume_home
from engine.aggregates.values.swarm.service import ServiceSpec
from engine.lib.gocompat import regexp

BOOKKEEPING = (
    cluster.ClusterManagerAdded, cluster.ClusterManagerDropped, membership.ClusterChanged,
    membership.MembershipManagersChanged, service.ServiceTasksCounted, service.ServiceRevisionsDropped,
    service.ServiceAllocated, membership.MembershipLogForked, node.NodeNumbered, task.TaskWithdrawn,
)  # fmt: skip
"""Other events say the same."""
_NODE = regexp.compile(r"\bnode ([0-9a-z]{25})\b")
_FIXED_SENTENCES: Mapping[type[Event], str] = {
    cluster.ClusterCreated: "created",
    cluster.ClusterUpdated: "settings updated",
    cluster.ClusterTokensRotated: "join token replaced",
    cluster.ClusterRootRotationBegan: "began to replace its root certificate",
    cluster.ClusterRootRotated: "root certificate and join tokens replaced",
    membership.MembershipForked: "continued as the only manager of its swarm",
    service.ServiceRemoveRequested: "asked to be removed",
    volume.ClusterVolumeRemoveRequested: "asked to be removed",
    membership.MembershipLeft: "left its swarm",
}


def with_node_names(text: str, label: Callable[[str], str]) -> str:
    """Replace each `node ID` in a text by what `label` returns for that node's stream."""
    return _NODE.sub(lambda match: label(f"node:{match[1]}"), text) if "node " in text else text


def of_swarm(event: Event) -> str:
    """Describe an event of a swarm; "" for other events."""
    match event:
        case cluster.ClusterLed():
            return f"led by node {event.node_id}, term {event.term}"
        case cluster.ClusterForked():
            lost = ", ".join(f"node {node_id}" for node_id in event.lost) or "no manager"
            unconfirmed = f", and kept events from @{event.uncertain_from} on that no majority had confirmed"
            uncertain = 0 < event.uncertain_from <= event.position
            return (
                f"made a new cluster by force after @{event.position}; it lost {lost}{unconfirmed if uncertain else ''}"
            )
        case cluster.ClusterProtocolRaised():
            return f"has version {event.protocol}, which all its nodes know"
        case cluster.ClusterUnlockKeyChanged():
            return "managers locked with a new key" if event.unlock_key else "managers no longer locked"
        case volume_home.VolumeBound(home=home):
            return f"{'keeps' if home.is_written else 'is going to keep'} {event.service} on node {home.node_id}"
        case volume_home.VolumeReleased():
            return f"released for {event.service}, because {event.reason}"
        case node.NodeAdmitted():
            return f"joined as a {event.spec.role.value}"
        case node.NodeUpdated(spec=spec):
            return f"updated: role {spec.role.value}, availability {spec.availability.value}{_labels(spec.labels)}"
        case node.NodeReady():
            return f"ready at {event.address}"
        case node.NodeWentDown():
            return f"down: {event.message}"
        case node.NodeMoved():
            return f"advertises {event.address} now"
        case membership.MembershipDiskRecovered():
            return "can write to its disk again"
        case membership.MembershipExecForwarded():
            return f"forwarded exec {event.exec_id[:12]} to task {event.task_id} on node {event.node_id}"
        case membership.MembershipMoved():
            return f"advertises {event.addresses.advertise} to its swarm now"
        case node.NodeReplicationChanged():
            return f"unreachable as a manager: {event.unreachable}" if event.unreachable else "reachable as a manager"
        case node.NodeConditionsChanged():
            return "; ".join(condition.cause for condition in event.conditions) or "has no conditions any more"
        case node.NodeManagerChanged() | membership.MembershipRoleChanged():
            return f"became a {'manager' if event.peer else 'worker'}"
        case membership.MembershipQuorumChanged():
            return "has a leader again" if event.regained else "reaches no majority of managers, and has no leader"
        case membership.MembershipRecoveryChanged():
            lost = "found that its copy of the swarm's log had been reset to an earlier state, and stopped voting"
            return lost if event.recovering else "has the whole log of the swarm again"
        case membership.MembershipLogRewound():
            return f"found that the swarm's log had been reset to @{event.position}, and continued from there"
        case membership.MembershipJoined():
            return f"joined a swarm as a {'manager' if event.peer else 'worker'}, node {event.node_id}"
        case task_file.FileCreated():
            return f"created{_labels(event.labels)}"
        case task_file.FileChanged():
            return f"has new content{_labels(event.labels)}"
        case task_file.FileUpdated():
            return f"updated{_labels(event.labels)}"
        case service.ServiceCreated(revision=revision):
            return f"created: {_outline(revision.spec)}"
        case service.ServiceUpdated(revision=revision):
            return f"updated: {_outline(revision.spec)}"
        case service.ServiceRolledBack():
            return f"rolled back: {event.failure}" if event.failure else "rolled back"
        case service.ServiceUpdateMoved():
            return event.progress.message
        case network.SwarmNetworkCreated():
            return f"created with driver {event.settings.driver}"
        case network.SwarmPoolsAssigned():
            return f"accepted by its plugins, with subnet {', '.join(pool.subnet for pool in event.pools)}"
        case network.SwarmNetworkRemoved() if event.error:
            return f"removed, because a plugin failed: {event.error}"
        case task.TaskCreated():
            return f"created: {event.origin.reason}"
        case task.TaskReinstated():
            return "wanted again, because its node is back"
        case task.TaskWithdrawn():
            return "out of the load balancers of all nodes"
        case task.TaskAssigned():
            return f"assigned to node {event.node_id}"
        case task.TaskWanted():
            verb = {task.Phase.RUNNING: "start", task.Phase.SHUTDOWN: "shut down"}.get(event.desired, "go")
            return f"asked to {verb}: {event.reason}"
        case task.TaskReported(seen=seen) if seen.ipv6_ports and not (seen.error or seen.is_unhealthy):
            return f"{seen.phase.value}, and listening on IPv6"
        case task.TaskReported(seen=seen) | task.TaskEnded(seen=seen):
            return f"{seen.phase.value}: {seen.error}" if seen.error else seen.phase.value
        case volume.ClusterVolumeCreated():
            return f"created with driver {event.settings.driver}"
        case volume.ClusterVolumeProvisioned():
            return f"provisioned as {event.info.volume_id}"
        case volume.ClusterVolumeUpdated():
            return f"updated: availability {event.availability}"
        case volume.ClusterVolumeFailed():
            return f"failed: {event.error}"
        case volume.PublicationChanged(publication=publication):
            error = f": {publication.error}" if publication and publication.error else ""
            return f"{publication.state.value if publication else 'unpublished'} on node {event.node_id}{error}"
        case _:
            return _FIXED_SENTENCES.get(type(event), "")


def image_of(spec: ServiceSpec) -> str:
    """Return the image (or plugin) of a service, without the `@sha256:...` digest that the Docker CLI appends."""
    plugin = spec.task_template.plugin_spec
    return (plugin.remote if plugin is not None else spec.container.image).partition("@")[0]


def _outline(spec: ServiceSpec) -> str:
    return f"{spec.mode.name}, {'' if spec.mode.is_global else f'{spec.mode.slots} tasks of '}{image_of(spec)}"


def _labels(labels: Mapping[str, str]) -> str:
    return ", labels " + " ".join(f"{key}={value}" for key, value in labels.items()) if labels else ""
