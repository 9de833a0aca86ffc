"""Confines the container of a Compose hook like its service. Pure.

Compose gives a `pre_start` hook the service's image, environment and mounts, but none of its security options. The
service is the container in the hook's `VolumesFrom`, whose files it gets, whatever its other labels say.

Source: docker/compose pkg/compose/pre_start.go.
"""

from collections.abc import Callable

from msgspec.structs import replace

from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.compose import HOOK_LABEL
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.security import security_options

_INHERITED_OPTIONS = ("egress", "timeout", "userns")


def with_confinement_of_service(
    host: HostConfig, config: ContainerConfig, find_container: Callable[[str], ContainerState]
) -> HostConfig:
    """Copy a Compose service's security options `egress`, `timeout` and `userns` to the container of its hook.

    An option that the hook sets itself is kept. For a container that is not a hook, `host` is returned unchanged.

    Raises:
        Rejected: The service's container does not exist.
    """
    if HOOK_LABEL not in (config.labels or {}):
        return host
    for source in host.volumes_from or ():
        service = find_container(source.partition(":")[0]).host
        missing = [name for name in _INHERITED_OPTIONS if not security_options(host, name)]
        if inherited := [f"{name}={value}" for name in missing for value in security_options(service, name)]:
            host = replace(host, security_opt=(*(host.security_opt or ()), *inherited))
    return host
