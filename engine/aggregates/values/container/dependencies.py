"""What a container needs from other containers, and the label that has it restarted when it is unhealthy."""

from __future__ import annotations

import enum

import msgspec

from engine.aggregates.values.ids import ContainerID

ON_UNHEALTHY_LABEL = "ishmael.on-unhealthy"
ON_UNHEALTHY_CHOICES = ("none", "restart")


class Need(enum.Enum):
    """What a container needs from a dependency.

    Attributes:
        STARTED: The dependency runs. This only orders the starts, as `service_started` and `--volumes-from` do.
        RUNNING: The dependency runs, or else the start fails: for a shared namespace or a link.
        HEALTHY: The dependency is healthy, or runs if it has no health check.
        COMPLETED: The dependency has ended with exit code 0.
    """

    STARTED = "started"
    RUNNING = "running"
    HEALTHY = "healthy"
    COMPLETED = "completed"


class Readiness(enum.Enum):
    """Whether a dependency meets its `Need`.

    Attributes:
        READY: The dependency meets the need.
        PENDING: The dependency runs or is going to be started, so it may still meet the need.
        STOPPED: The dependency is stopped, and nothing is going to start it.
        MISSING: There is no such container.
        CIRCULAR: The dependency depends on the container itself, so it is ignored.
    """

    READY = "ready"
    PENDING = "pending"
    STOPPED = "stopped"
    MISSING = "missing"
    CIRCULAR = "circular"


class Dependency(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A dependency of a container at the time of a decision.

    Attributes:
        name: The container's name. If it is missing, the service or the container that was asked for.
        container_id: "" if it is missing.
    """

    name: str
    container_id: ContainerID = ContainerID("")
    need: Need
    readiness: Readiness


class SharedNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """The network namespace that a container has joined with `--network container:`.

    Attributes:
        owner_id: The container that has created the namespace, at the end of a chain of such containers.
        owner_name: The name that the owner had then.
        run: The owner's run. Its interfaces are deleted when that run ends, and the next run gets a new namespace.
    """

    owner_id: ContainerID
    owner_name: str
    run: int
