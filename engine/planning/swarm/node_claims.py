"""Checks what a node says about itself before it enters the swarm's log. Pure.

A worker is not trusted. It must neither break `docker node ls` nor take an identity that belongs to another node.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from engine.aggregates.swarm.node import LEFT, NodeState
from engine.aggregates.values.swarm.cluster import INT64_MAX, NodeDescription
from engine.lib.printable import printable

NAME_LENGTH_MAX = 255


def presentable(description: NodeDescription) -> NodeDescription:
    """Sanitize the description that a node has sent of itself.

    Numbers are capped at 64 bits, so that clients can parse them. The hostname and the engine version are shortened and
    made printable, so that a line break in them cannot fake rows in `docker node ls`.
    """
    return replace(
        description,
        hostname=printable(description.hostname[:NAME_LENGTH_MAX]),
        engine_version=printable(description.engine_version[:NAME_LENGTH_MAX]),
        engine_id=printable(description.engine_id[:NAME_LENGTH_MAX]),
        nano_cpus=min(description.nano_cpus, INT64_MAX),
        memory_bytes=min(description.memory_bytes, INT64_MAX),
        generic_resources={kind: min(amount, INT64_MAX) for kind, amount in description.generic_resources.items()},
        csi=tuple(replace(plugin, volumes_max=min(plugin.volumes_max, INT64_MAX)) for plugin in description.csi),
    )


def without_foreign_identities(description: NodeDescription, others: Iterable[NodeState]) -> NodeDescription:
    """Return a node's description without the WireGuard key and CSI node ids that another node already has.

    A node that reported another node's WireGuard key would take that node's place as a peer everywhere. One that
    reported another node's CSI id could have volumes attached to that node or detached from it. Nodes that have left
    the swarm are ignored, so that their hosts can join again.
    """
    owners = [node.description for node in others if node.message != LEFT]
    key_is_taken = any(owner.tunnel_key == description.tunnel_key for owner in owners)
    csi_ids = {(plugin.plugin, plugin.node_id) for owner in owners for plugin in owner.csi}
    return replace(
        description,
        tunnel_key=b"" if key_is_taken else description.tunnel_key,
        csi=tuple(plugin for plugin in description.csi if (plugin.plugin, plugin.node_id) not in csi_ids),
    )
