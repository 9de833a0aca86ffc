"""Which nodes a placement allows: constraints such as `node.labels.zone == a`, and platforms.

Source: swarmkit manager/constraint/constraint.go, manager/scheduler/filter.go.
"""

from engine.aggregates.swarm.node import NodeState, NodeStatus
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.network.subnet import overlap
from engine.aggregates.values.swarm.cluster import Availability, refused
from engine.aggregates.values.swarm.service import Placement
from engine.lib.concurrency.caches import cached
from engine.lib.gocompat import regexp

_KEY = regexp.compile(r"(?i)[a-z_][a-z0-9\-_.]+")
_VALUE = regexp.compile(r"(?i)[a-z0-9:\-_\s.*()?+\[\]\\^$|/]+")


@cached(bytes_max=128 << 10)
def parse_constraint(text: str) -> tuple[str, bool, str]:
    """Return (key, whether it must be equal, value). Raises Rejected."""
    for operator in ("==", "!="):
        key, separator, value = (part.strip() for part in text.partition(operator))
        if not separator:
            continue
        if not _KEY.fullmatch(key):
            raise refused("Unknown", f"key '{key}' is invalid")
        if not _VALUE.fullmatch(value):
            raise refused("Unknown", f"value '{value}' is invalid")
        return key, operator == "==", value
    raise refused("Unknown", "constraint expected one operator from ==, !=")


def node_property(node: NodeState, key: str) -> str | None:
    """Return a node's value for the key of a placement constraint, such as `node.role` or `node.labels.zone`.

    Return "" for a label that the node lacks, and None for `node.ip` or an unknown key. Keys are case-insensitive,
    except for the name of a label.
    """
    description = node.description
    for prefix, labels in (("node.labels.", node.spec.labels), ("engine.labels.", description.engine_labels)):
        if key.lower().startswith(prefix):
            return labels.get(key[len(prefix) :], "")
    return {
        "node.id": node.id,
        "node.hostname": description.hostname,
        "node.role": node.spec.role.value,
        "node.platform.os": description.os,
        "node.platform.arch": description.architecture,
    }.get(key.lower())


def broken_constraint(node: NodeState, placement: Placement) -> str:
    """Return the first constraint that the node does not satisfy; "" if there is none."""
    return next((text for text in placement.constraints if not _satisfies(node, *parse_constraint(text))), "")


def _satisfies(node: NodeState, key: str, must_equal: bool, value: str) -> bool:
    if key.lower() == "node.ip":
        try:
            return overlap(node.address, value) == must_equal
        except ValueError:
            return False
    actual = node_property(node, key)
    return actual is not None and (actual.lower() == value.lower()) == must_equal


def has_platform(node: NodeState, placement: Placement) -> bool:
    description = node.description
    return not placement.platforms or any(
        platform.os in ("", description.os)
        and (not platform.architecture or _family(platform.architecture) == _family(description.architecture))
        for platform in placement.platforms
    )


@cached(bytes_max=32 << 10)
def _family(architecture: str) -> str:
    name = "arm" if architecture.startswith("armv") else architecture
    return Platform(os="linux", architecture=name).normalized.architecture


def takes_tasks(node: NodeState) -> bool:
    return node.status is NodeStatus.READY and node.spec.availability is Availability.ACTIVE


def is_eligible(node: NodeState | None, placement: Placement) -> bool:
    """Whether a global service gets a new task on the node."""
    return (
        node is not None
        and takes_tasks(node)
        and not broken_constraint(node, placement)
        and has_platform(node, placement)
    )
