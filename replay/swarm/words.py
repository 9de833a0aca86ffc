"""Sentences for the events of a swarm. They name nodes by id; `with_node_names` makes those readable."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping

from engine.aggregates import cluster, membership, node, task_file
from engine.aggregates.decider import Event

BOOKKEEPING = (
    cluster.ClusterManagerAdded, cluster.ClusterManagerDropped, membership.ClusterChanged,
    membership.MembershipManagersChanged,
)  # fmt: skip
"""Other events say the same."""
_NODE = re.compile(r"\bnode ([0-9a-z]{25})\b")
_PLAIN: Mapping[type[Event], str] = {
    cluster.ClusterCreated: "created",
    cluster.ClusterUpdated: "settings updated",
    cluster.ClusterTokensRotated: "join token replaced",
    cluster.ClusterRootRotationBegan: "began to replace its root certificate",
    cluster.ClusterRootRotated: "root certificate and join tokens replaced",
    membership.MembershipForked: "went on as the only manager of its swarm",
    membership.MembershipLeft: "left its swarm",
}


def with_node_names(text: str, label: Callable[[str], str]) -> str:
    """label: returns a stream's name for users."""
    return _NODE.sub(lambda found: label(f"node:{found[1]}"), text)


def of_swarm(event: Event) -> str:
    """Return "" for other events."""
    match event:
        case cluster.ClusterLed():
            return f"led by node {event.node_id}, term {event.term}"
        case cluster.ClusterForked():
            lost = ", ".join(f"node {each}" for each in event.lost) or "no manager"
            return f"made a new cluster by force after @{event.position}; it lost {lost}"
        case cluster.ClusterUnlockKeyChanged():
            return "managers locked with a new key" if event.unlock_key else "managers no longer locked"
        case node.NodeAdmitted():
            return f"joined as a {event.spec.role.value}"
        case node.NodeUpdated(spec=spec):
            return f"set to {spec.role.value}, {spec.availability.value}{_labels(spec.labels)}"
        case node.NodeReady():
            return f"ready at {event.address}"
        case node.NodeWentDown():
            return f"down: {event.message}"
        case node.NodeManagerChanged() | membership.MembershipRoleChanged():
            return f"became a {'manager' if event.peer else 'worker'}"
        case membership.MembershipJoined():
            return f"joined a swarm as a {'manager' if event.peer else 'worker'}, node {event.node_id}"
        case task_file.FileCreated():
            return f"created{_labels(event.labels)}"
        case task_file.FileUpdated():
            return f"updated{_labels(event.labels)}"
        case _:
            return _PLAIN.get(type(event), "")


def _labels(labels: Mapping[str, str]) -> str:
    return ", labels " + " ".join(f"{key}={value}" for key, value in labels.items()) if labels else ""
