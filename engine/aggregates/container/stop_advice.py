"""Builds advice for error messages on how to stop a container temporarily.

The right way depends on what manages the container. For example, a task of a replicated swarm service needs
`docker service scale`.
"""

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.protection import ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import NODE_LABEL, SERVICE_NAME_LABEL, TASK_LABEL, TASK_NAME_LABEL
from engine.lib import shell


def how_to_stop(state: ContainerState) -> str:
    """Return advice on how to stop this container, such as `stop container db first`.

    The text is meant to be part of an error message, so it has no final period.
    """
    labels = state.config.labels or {}
    if TASK_LABEL in labels and (service := labels.get(SERVICE_NAME_LABEL)):
        # After `docker stop`, the swarm replaces the task at once, or with some restart policies never.
        node_id = labels.get(NODE_LABEL, "")
        is_global = labels.get(TASK_NAME_LABEL, "").startswith(f"{service}.{node_id}.")
        if is_global:
            stop = shell.command(t"docker service update -d --constraint-add 'node.id!={node_id}' {service}")
            resume = shell.message(t"`docker service update --constraint-rm 'node.id!={node_id}' {service}`")
        else:
            stop = shell.command(t"docker service scale {service}=0")
            resume = shell.message(t"`docker service scale {service}=N`, where N is its present number of replicas")
        return f"container {state.name} is a task, so first run `{stop}` on a manager, and afterwards {resume}"
    if labels.keys() & ORCHESTRATOR_LABELS:
        return f"have the orchestrator of container {state.name} stop it first"
    if state.host.auto_remove:
        return f"container {state.name} must end first, which deletes it and its anonymous volumes (--rm)"
    return f"stop container {state.name} first"
