"""Names the containers of Kubernetes and Nomad as their users know them. Pure.

These orchestrators never restart a container: they remove it and create another. A member of a pod or allocation is
therefore a series of containers, which share one name here.
"""

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.ids import short
from replay.log.groups import TASK_NAME, Group, GroupKind, group_of, member_name

SHORT_ALLOCATION_ID = 8
"""The number of characters that Nomad shows."""
SANDBOX = "sandbox"
"""The name for the container that only holds the namespaces of the others."""


def orchestrated_group(state: ContainerState) -> Group | None:
    """Return the Kubernetes pod or Nomad allocation that a container belongs to; None if there is none."""
    group = group_of(state.config.labels or {})
    return group if group is not None and group.kind in (GroupKind.POD, GroupKind.ALLOCATION) else None


def describe(group: Group) -> str:
    """Name a Kubernetes pod or a Nomad allocation for a sentence: `pod shop/web-0` or `allocation 5f3a9c1e`."""
    return f"{group.kind} {group.name[:SHORT_ALLOCATION_ID] if group.kind is GroupKind.ALLOCATION else group.name}"


def member_of(state: ContainerState, group: Group) -> str:
    """Return what a container is called in its Kubernetes pod, or the name of its Nomad task.

    The infrastructure container that holds the group's network is called `sandbox`.
    """
    # Nomad calls a container TASK-ALLOCATION.
    name = member_name(state.config.labels or {}) or state.name.removesuffix(f"-{group.name}")
    return SANDBOX if name in ("POD", f"nomad_init_{group.name}") else name


def name_in_sentences(state: ContainerState) -> str:
    """Return what explanations call a container: `app in pod shop/web-0` under Kubernetes or Nomad, else its name."""
    group = orchestrated_group(state)
    if group is None:
        return state.name or short(state.container_id)
    return f"{member_of(state, group)} in {describe(group)}"


def series_of(state: ContainerState) -> str:
    """Return the name that stays the same when an orchestrator replaces this container with a new one.

    Examples are `web.1` in a swarm and `app in pod shop/web-0` in Kubernetes. Other containers get "".
    """
    if orchestrated_group(state):
        return name_in_sentences(state)
    return slot_of(state.config)


def slot_of(config: ContainerConfig) -> str:
    """Return the service and replica of a swarm task's container, such as `web.1`; "" for other containers.

    A task of a global service has its node's id in place of the replica's number.
    """
    return (config.labels or {}).get(TASK_NAME, "").rpartition(".")[0]
