"""Describes what a container needs from other containers before it starts.

The module also defines the label `ishmael.on-unhealthy`, which makes the engine restart an unhealthy container.
"""

import enum

import msgspec

from engine.aggregates.values.ids import ContainerID

ON_UNHEALTHY_LABEL = "ishmael.on-unhealthy"
ON_UNHEALTHY_CHOICES = ("none", "restart")


class Need(enum.Enum):
    """The state that another container, the dependency, has to reach before a container starts.

    Attributes:
        STARTED: The dependency runs. This only orders the starts, as `service_started` and `--volumes-from` do.
        RUNNING: The dependency must run, or else the start fails. This applies to shared namespaces and to links.
        HEALTHY: The dependency is healthy, or runs if it has no health check.
        COMPLETED: The dependency has ended with exit code 0.
    """

    STARTED = "started"
    RUNNING = "running"
    HEALTHY = "healthy"
    COMPLETED = "completed"


class Readiness(enum.Enum):
    """Whether a container on which another one depends has reached the required state, its `Need`.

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
    """Another container on which a container depends, with the state that is required and whether it is reached.

    Attributes:
        name: The other container's name. If there is no such container, the service or container that was asked for.
        container_id: The other container's id; "" if there is no such container.
    """

    name: str
    container_id: ContainerID = ContainerID("")
    need: Need
    readiness: Readiness


class SharedNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """The network namespace that a container has joined with `--network container:`.

    Attributes:
        owner_id: The container that created the namespace. If A joins B, and B has joined C, the owner is C.
        owner_name: The owner's name at the time of joining.
        run: The number of the owner's run in which the namespace was created. The namespace loses its interfaces when
            that run ends, and the owner's next run gets a new namespace.
    """

    owner_id: ContainerID
    owner_name: str
    run: int
