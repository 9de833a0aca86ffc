"""Finds the labels of a new container that would have no effect. Pure."""

from collections.abc import Iterator, Sequence

from engine.aggregates.values.container.compose import is_one_off
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.dependencies import ON_UNHEALTHY_LABEL
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.labels import (
    SNAPSHOT_LABEL,
    excluded_paths,
    included_paths,
    unknown_label_warnings,
)
from engine.aggregates.values.network.port_holds import HOLD_LABEL
from engine.aggregates.values.network.ports import port_requests


def label_warnings(config: ContainerConfig, host: HostConfig, mounts: Sequence[MountPoint] = ()) -> Iterator[str]:
    """Yield a warning for each `ishmael.*` label of a new container that is unknown or would have no effect.

    An example is a label that asks for a restart when unhealthy, on a container without a health check. `config` must
    already be merged with the image's configuration, because the image may define the health check.
    """
    labels = config.labels or {}
    yield from unknown_label_warnings(labels)
    if is_one_off(labels):  # It has the labels of its service, but not the ports.
        return
    valid = {point.destination for point in mounts if point.type in ("volume", "bind")}
    if unmatched := [path for path in (*included_paths(labels), *excluded_paths(labels)) if path not in valid]:
        yield (
            f"The label {SNAPSHOT_LABEL} has no effect for {', '.join(unmatched)}. It takes the paths at which the "
            "container mounts volumes or folders."
        )
    test = config.healthcheck.test if config.healthcheck else None
    lacks_check = not test or test[0] == "NONE"
    if labels.get(ON_UNHEALTHY_LABEL) == "restart" and lacks_check and not host.network_mode.startswith("container:"):
        yield f"The label {ON_UNHEALTHY_LABEL} has no effect, because the container has no health check."
    if labels.get(HOLD_LABEL, "false").lower() != "false":
        requests = port_requests((), host.port_bindings or {})
        if not any(request.first_port and request.protocol == "tcp" for request in requests):
            yield f"The label {HOLD_LABEL} has no effect, because no TCP port is published on a fixed host port."
