"""Decides when a task that is to be stopped has left the load balancers of all nodes."""

import functools
from collections.abc import Collection, Mapping

from engine.aggregates.swarm.node import NodeStatus
from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.swarm.cluster import NodeID
from engine.aggregates.values.swarm.service import TaskID
from engine.projections.swarm.views import SwarmViews

Confirmations = Mapping[NodeID, Collection[TaskID]]
"""For each node, the draining tasks that it has removed from its load balancers."""


def withdrawn_tasks(views: SwarmViews, confirmations: Confirmations) -> list[TaskID]:
    """Return the tasks that can now be stopped, because no load balancer sends them new connections any more.

    Every ready node that balances connections to a task must have confirmed that it has taken the task out.
    """
    ready = {node.id for node in views.nodes if node.status is NodeStatus.READY}

    @functools.cache
    def nodes_on(network_id: str) -> set[NodeID]:
        network = views.networks.get(network_id)
        with_attachments = (
            {attachment.node_id for attachment in network.attachments.values()} if network is not None else set()
        )
        return with_attachments | {
            task.node_id for task in views.tasks if task.occupies and network_id in task.addresses
        }

    def balancers(task: TaskState) -> set[NodeID]:
        service = views.services.find(task.service_id)
        if any(port.is_ingress for port in service.ports):
            return ready
        return ready & set[NodeID]().union(*map(nodes_on, service.vips))

    candidates = {task_id for confirmed in confirmations.values() for task_id in confirmed}
    tasks = (task for task in map(views.tasks.get, sorted(candidates)) if task is not None and task.is_draining)
    return [task.id for task in tasks if all(task.id in confirmations.get(node_id, ()) for node_id in balancers(task))]
