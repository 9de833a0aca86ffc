"""Reports problems of a swarm, such as unreachable managers or a certificate that expires soon.

Every node reports its own problems. A manager also reports those of the other nodes and of tasks.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from engine.aggregates.swarm.node import NodeState, NodeStatus
from engine.aggregates.values.condition import Condition, Severity
from engine.aggregates.values.swarm.cluster import PROTOCOL
from engine.daemon.monitoring.conditions.checks import is_near_expiry, listed
from engine.eventlog.store import StateStore
from engine.planning.swarm.node_conditions import LEADER_KINDS, STUCK_REMEDY, is_stuck
from engine.planning.swarm.orchestration.restarts import is_in_crash_loop
from engine.projections.swarm.views import SwarmViews
from engine.swarm.reactor import SwarmReactor

_OF_OTHER_NODES_MAX = 10
_SKEW_S_MAX = 2.0
_GUIDE = "See docs/guides/swarm-in-trouble.md."


def swarm_conditions(store: StateStore, swarm: SwarmReactor) -> Iterator[Condition]:
    """Yield the swarm's current problems, as far as this node knows them. Yields nothing outside a swarm."""
    status = swarm.status
    now = store.clock.now_ns()
    if not status.node_id:
        return
    if status.error:
        yield Condition(
            kind="swarm", cause=f"this node cannot take part in its swarm: {status.error.rstrip('.')}", remedy=_GUIDE
        )
    if (validity := swarm.certificate_validity) and is_near_expiry(*validity, now):
        cause = "this node's swarm certificate has not been renewed and expires soon"
        remedy = "Check that the node can reach a manager, and that the swarm's external CA answers if it has one."
        yield Condition(kind="certificate", subject="swarm", severity=Severity.WARNING, cause=cause, remedy=remedy)
    if swarm.router is not None and (refused := swarm.router.refused_containers):
        cause = f"containers use addresses that the swarm has not given them: {listed(refused)}"
        remedy = (
            "They cannot reach other nodes, and may get the requests of a service."
            " Run `docker network disconnect NETWORK CONTAINER` on their node, and connect them again."
        )
        yield Condition(kind="address", severity=Severity.WARNING, cause=cause, remedy=remedy)
    if swarm.router is not None and (errors := swarm.router.errors):
        others = f" (and {len(errors) - 1} more)" if len(errors) > 1 else ""
        cause = f"this node cannot apply the rules of the swarm's networks: {errors[0]}{others}"
        remedy = "Some services cannot be reached through this node. The engine's log has each error; it keeps trying."
        yield Condition(kind="routing", severity=Severity.WARNING, cause=cause, remedy=remedy)
    if swarm.role is not None and abs(skew_s := swarm.role.session.skew_ns / 1e9) > _SKEW_S_MAX:
        relation = "ahead of" if skew_s > 0 else "behind"
        cause = f"this node's clock is {abs(skew_s):.0f} seconds {relation} that of the swarm's leader"
        remedy = "Synchronize the clocks of all nodes. Times in logs are wrong, and new certificates may be refused."
        yield Condition(kind="clock", severity=Severity.WARNING, cause=cause, remedy=remedy)
    yield from (condition for condition in swarm.node_conditions if condition.kind in LEADER_KINDS)
    if status.manages and not status.error:
        manager = swarm.manager
        if manager.sessions.is_overloaded:
            cause = "the swarm's leader is too slow to notice failed nodes, so their tasks are not replaced"
            remedy = "Give its engine more processor time, or restart it so that another manager leads."
            yield Condition(kind="overload", severity=Severity.WARNING, cause=cause, remedy=remedy)
        managers = [node for node in manager.views.nodes if node.peer]
        yield from _managers(managers, [node for node in managers if not manager.is_reachable(node)])
        yield from _nodes(manager.views)
        yield from _version(manager.views)
        yield from _tasks(manager.views)
        yield from _crash_loops(manager.views)
    if status.manages:  # Also without a leader, or the loss of a manager would seem to end them.
        yield from islice(_of_other_nodes(swarm.manager.views, status.node_id), _OF_OTHER_NODES_MAX)


def _managers(managers: Sequence[NodeState], unreachable: Sequence[NodeState]) -> Iterator[Condition]:
    if unreachable:
        spare = max(0, len(managers) - len(unreachable) - (len(managers) // 2 + 1))
        margin = f"{spare} more may be lost" if spare else "if one more is lost, the swarm accepts no changes"
        names = listed([node.name for node in unreachable])
        cause = f"{len(unreachable)} of {len(managers)} managers are unreachable ({names}); {margin}"
        remedy = f"Bring them back, or demote and remove them. {_GUIDE}"
        subject = f"tolerates {spare} more"  # A change of the margin is recorded, and shows in the metrics.
        yield Condition(kind="managers", subject=subject, severity=Severity.WARNING, cause=cause, remedy=remedy)


def _nodes(views: SwarmViews) -> Iterator[Condition]:
    down = [f"{node.name} ({node.message})" for node in views.nodes if node.status is NodeStatus.DOWN]
    if down:
        remedy = "Bring them back, or remove them with `docker node rm`."
        yield Condition(kind="nodes", severity=Severity.WARNING, cause=f"nodes are down: {listed(down)}", remedy=remedy)


def _version(views: SwarmViews) -> Iterator[Condition]:
    if views.protocol < PROTOCOL:
        older = [node.name or node.id for node in views.nodes if node.description.protocol < PROTOCOL]
        cause = f"the swarm stays at version {views.protocol}, because nodes run an older release: {listed(older)}"
        remedy = "Upgrade them, or let them leave and then run `docker node rm`. Some new features are off until then."
        yield Condition(kind="version", severity=Severity.WARNING, cause=cause, remedy=remedy)


def _of_other_nodes(views: SwarmViews, own_id: str) -> Iterator[Condition]:
    """Yield the conditions that other nodes report. They are only warnings here, because this manager itself works."""
    for node in views.nodes:
        source = f"node {node.name}, before it went down" if node.status is NodeStatus.DOWN else f"node {node.name}"
        for condition in node.conditions if node.id != own_id else ():
            yield Condition(
                kind="node",
                subject=f"{node.name} {condition.key}",
                severity=Severity.WARNING,
                cause=f"{source}: {condition.cause}",
                remedy=condition.remedy,
            )


def _tasks(views: SwarmViews) -> Iterator[Condition]:
    stuck = set()
    for task in views.tasks:
        if is_stuck(task, views.stopwatch) and (service := views.services.get(task.service_id)):
            stuck.add(f"{service.name} ({task.seen.phase.value})")
    if stuck:
        cause = f"tasks have not started for five minutes: {listed(stuck)}"
        yield Condition(kind="tasks", severity=Severity.WARNING, cause=cause, remedy=STUCK_REMEDY)


def _crash_loops(views: SwarmViews) -> Iterator[Condition]:
    service_ids = {task.service_id for task in views.tasks if is_in_crash_loop(task, views.stopwatch)}
    names = [service.name for service in views.services if service.id in service_ids]
    if names:
        cause = f"tasks keep exiting soon after they start, so their restarts are delayed: {listed(names)}"
        remedy = "`docker why SERVICE` shows why they exit. `docker service update --force SERVICE` ends the delay."
        yield Condition(kind="tasks", subject="restarts", severity=Severity.WARNING, cause=cause, remedy=remedy)
