"""Reads from a container's labels which Kubernetes pod, Nomad allocation, stack or Compose project it belongs to."""

from collections.abc import Mapping
from enum import StrEnum

import msgspec

POD_NAME = "io.kubernetes.pod.name"
POD_NAMESPACE = "io.kubernetes.pod.namespace"
ALLOCATION_ID = "com.hashicorp.nomad.alloc_id"
STACK = "com.docker.stack.namespace"
TASK_NAME = "com.docker.swarm.task.name"
PROJECT = "com.docker.compose.project"


class GroupKind(StrEnum):
    POD = "pod"
    ALLOCATION = "allocation"
    STACK = "stack"
    PROJECT = "project"


class Group(msgspec.Struct, frozen=True):
    """Containers that were deployed together. Its strings come from labels, so they may contain any character.

    Attributes:
        name: `NAMESPACE/POD` for a pod, the whole id for an allocation, else the name of the stack or project.
    """

    kind: GroupKind
    name: str


def group_of(labels: Mapping[str, str]) -> Group | None:
    """Return the group of a container with these labels, or None if it has none.

    Compose is tried last, because it also labels the images that it builds, and containers inherit those labels.
    """
    if labels.get(POD_NAMESPACE) and labels.get(POD_NAME):
        return Group(GroupKind.POD, f"{labels[POD_NAMESPACE]}/{labels[POD_NAME]}")
    for kind, label in ((GroupKind.ALLOCATION, ALLOCATION_ID), (GroupKind.STACK, STACK), (GroupKind.PROJECT, PROJECT)):
        if labels.get(label):
            return Group(kind, labels[label])
    return None


def member_name(labels: Mapping[str, str]) -> str:
    """Return what a container is called within its group, such as `web` or `web.2`; "" if its labels do not say.

    The sandbox of a pod is called `POD`. Nomad labels a task with its name only if `extra_labels` asks for that.
    """
    match group_of(labels):
        case Group(kind=GroupKind.POD):
            return labels.get("io.kubernetes.container.name", "")
        case Group(kind=GroupKind.ALLOCATION):
            return labels.get("com.hashicorp.nomad.task_name", "")
        case Group(kind=GroupKind.STACK, name=stack):
            task = labels.get(TASK_NAME, "")  # STACK_SERVICE.SLOT.ID
            return task.removeprefix(f"{stack}_").rpartition(".")[0]
        case Group(kind=GroupKind.PROJECT):
            service = labels.get("com.docker.compose.service", "")
            number = labels.get("com.docker.compose.container-number", "1")
            return service if number == "1" or not service else f"{service}-{number}"
        case _:
            return ""
