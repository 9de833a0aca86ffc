"""Builds the warnings and errors ("conditions") that a swarm records about its nodes. Pure.

See docs/guides/monitor.md.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from engine.aggregates.swarm.task import Phase, TaskState
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.network.drivers import MTU_OPTION
from engine.aggregates.values.swarm.data_path import PathFault
from engine.lib import shell
from engine.lib.printable import printable
from engine.projections.swarm.stopwatch import Stopwatch

LEADER_KINDS = frozenset({"data_path", "mtu", "identity", "lag", "tasks"})
"""The kinds of conditions that the leader detects, as opposed to those that a node reports itself."""
STUCK_AFTER_NS = 5 * 60 * 10**9
STUCK_REMEDY = "`docker service ps --no-trunc SERVICE` and `docker why SERVICE` show what they are waiting for."
_SWARM_KINDS = LEADER_KINDS | {"swarm", "managers", "nodes", "node", "version", "replicas", "update"}
_REPORTED_MAX = 4
_NAME_LENGTH_MAX, _TEXT_LENGTH_MAX = 64, 200


def reportable(conditions: Iterable[Condition]) -> tuple[Condition, ...]:
    """Return the warnings and errors that a node may report in its heartbeat, errors first.

    Only problems of the node's own host pass, and their number and length are limited. The leader filters them again,
    because it does not trust a worker.
    """
    of_host = [condition for condition in conditions if condition.kind not in _SWARM_KINDS]
    of_host.sort(key=lambda condition: (condition.severity is not Severity.ERROR, condition.key))
    return tuple(
        replace(
            condition,
            kind=printable(condition.kind[:_NAME_LENGTH_MAX]),
            subject=printable(condition.subject[-_NAME_LENGTH_MAX:]),
            cause=printable(condition.cause[:_TEXT_LENGTH_MAX]),
            remedy=printable(condition.remedy[:_TEXT_LENGTH_MAX]),
            since=0,
        )
        for condition in of_host[:_REPORTED_MAX]
    )


def path_condition(fault: PathFault, node_name: str, peer_name: str) -> Condition:
    """Return the problem report for overlay traffic that does not get from one node to another.

    Either the traffic is blocked, or its packets are too large for the path.
    """
    if fault.mtu:
        kind = "mtu"
        cause = f"packets of {fault.mtu} bytes from {node_name} do not reach {peer_name}, although small ones do"
        remedy = shell.message(
            t"Raise the MTU between them to {fault.mtu}, or create the overlay networks, including ingress, with a"
            t" smaller `--opt {MTU_OPTION}`."
        )
    else:
        kind = "data_path"
        cause = f"overlay traffic between {node_name} and {peer_name} does not get through on UDP port {fault.port}"
        remedy = "Open this port in both directions, on both hosts and in every firewall between them."
    subject = f"{peer_name}:{fault.port}"
    return Condition(kind=kind, subject=subject, severity=Severity.WARNING, cause=cause, remedy=remedy)


def path_peer(condition: Condition) -> str | None:
    """Return the name of the destination node if the condition reports failing overlay traffic; otherwise None."""
    return condition.subject.rpartition(":")[0] if condition.kind in ("data_path", "mtu") else None


def identity_condition(node_name: str, addresses: Iterable[str]) -> Condition:
    """Return the warning that two IP addresses send heartbeats as the same node, as a cloned machine does."""
    cause = f"{' and '.join(sorted(addresses))} both claim to be node {node_name}, so its tasks may run twice"
    remedy = "If one machine is a clone of the other, run `docker swarm leave --force` on it, and join it again."
    return Condition(kind="identity", severity=Severity.WARNING, cause=cause, remedy=remedy)


def lag_condition(node_name: str, lag_s: int) -> Condition:
    """Describe a manager that receives the log too slowly."""
    cause = f"manager {node_name} is more than {lag_s} seconds behind the leader"
    remedy = "Check its disk, its load and its network. Changes are slow while the majority depends on it."
    return Condition(kind="lag", severity=Severity.WARNING, cause=cause, remedy=remedy)


def is_stuck(task: TaskState, stopwatch: Stopwatch) -> bool:
    """Whether a task should run, and has made no progress towards that for five minutes."""
    is_waiting = task.desired is Phase.RUNNING and task.seen.phase.rank < Phase.RUNNING.rank
    return is_waiting and stopwatch.age_ns(task.id, task.updated_at) > STUCK_AFTER_NS


def stuck_condition(node_name: str) -> Condition:
    """Describe a node that has stuck tasks."""
    cause = f"tasks on {node_name} have not started for five minutes"
    remedy = f"`docker node ps` lists them. {STUCK_REMEDY}"
    return Condition(kind="tasks", subject=node_name, severity=Severity.WARNING, cause=cause, remedy=remedy)
