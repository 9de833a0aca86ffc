"""Merges a container's configuration with its image's. Source: moby daemon/commit.go merge."""

import posixpath

from msgspec.structs import replace

from engine.aggregates.values.container.compose import COMPOSE, DEPENDS_ON_LABEL, ROLE_LABELS
from engine.aggregates.values.container.config import ContainerConfig, HealthConfig
from engine.aggregates.values.labels import PREFIX
from engine.aggregates.values.network.ports import check_image_ranges
from engine.aggregates.values.protection import ORCHESTRATOR_LABELS
from engine.aggregates.values.swarm.cluster import TASK_LABEL
from engine.lib.errors import Reason, Rejected

_NOT_INHERITED = frozenset((TASK_LABEL, *ORCHESTRATOR_LABELS, *ROLE_LABELS, DEPENDS_ON_LABEL))
"""Labels that a container does not inherit from its image, like those that begin with `ishmael.`.

The engine acts on them, so only the creator of a container may set them.
"""


def merge(user: ContainerConfig, image: ContainerConfig) -> ContainerConfig:
    """Return a container's configuration: the user's settings, completed with the defaults of its image.

    Raises Rejected(INVALID) if the result has no command.
    """
    check_image_ranges(image.exposed_ports or ())
    # Compose labels the images that it builds with a project and a service, which count only beside a role.
    has_role = any(name in (user.labels or {}) for name in ROLE_LABELS)
    own_prefixes = (PREFIX, COMPOSE) if has_role else (PREFIX,)
    image_labels = {
        name: value
        for name, value in (image.labels or {}).items()
        if name not in _NOT_INHERITED and not name.startswith(own_prefixes)
    }
    # An image that chose the stop timeout could outlast every stop, also that of its time limit.
    merged = inherit(user, replace(image, labels=image_labels, stop_timeout=None))
    if not merged.entrypoint and not merged.cmd:
        raise Rejected(Reason.INVALID, "no command specified")
    return replace(merged, on_build=None)


def inherit(user: ContainerConfig, image: ContainerConfig) -> ContainerConfig:
    """Return the user's configuration, with the settings that it leaves unset filled in from the image's.

    Environment variables, labels, exposed ports and volumes are merged, and the user's entries win. The image's command
    is not used if the user sets an entrypoint.
    """
    entrypoint = user.entrypoint
    cmd = user.cmd
    if not entrypoint:
        cmd = cmd or image.cmd
        if entrypoint is None:
            entrypoint = image.entrypoint
    if entrypoint == ("",):
        entrypoint = None  # `--entrypoint ""` drops the image's.
    return replace(
        user,
        entrypoint=entrypoint,
        cmd=cmd,
        user=user.user or image.user,
        env=merge_env(user.env or (), image.env or ()),
        exposed_ports={**(image.exposed_ports or {}), **(user.exposed_ports or {})} or None,
        labels={**(image.labels or {}), **(user.labels or {})},
        volumes={**(image.volumes or {}), **(user.volumes or {})} or None,
        working_dir=_clean(user.working_dir) or image.working_dir,
        stop_signal=user.stop_signal or image.stop_signal,
        stop_timeout=user.stop_timeout if user.stop_timeout is not None else image.stop_timeout,
        healthcheck=merge_health(user.healthcheck, image.healthcheck),
    )


def merge_env(user: tuple[str, ...], image: tuple[str, ...]) -> tuple[str, ...]:
    """Return the user's environment variables, followed by the image's variables that the user has not set."""
    user_names = {variable.partition("=")[0] for variable in user}
    return (*user, *(variable for variable in image if variable.partition("=")[0] not in user_names))


def merge_health(user: HealthConfig | None, image: HealthConfig | None) -> HealthConfig | None:
    """Return a container's health check: the user's settings, with unset fields taken from the image's check.

    The test `NONE` disables the check.
    """
    if user is None or image is None:
        return user or image
    return HealthConfig(
        test=user.test or image.test,
        interval=user.interval or image.interval,
        timeout=user.timeout or image.timeout,
        start_period=user.start_period or image.start_period,
        start_interval=user.start_interval or image.start_interval,
        retries=user.retries or image.retries,
    )


def _clean(path: str) -> str:
    """Clean a path as Go's filepath.Clean does: `/tmp/` becomes `/tmp`."""
    return posixpath.normpath(path).replace("//", "/") if path else ""
