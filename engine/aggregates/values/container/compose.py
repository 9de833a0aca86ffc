"""Reads the labels that Compose puts on its containers. Pure."""

from collections.abc import Mapping
from functools import lru_cache

from engine.aggregates.values.container.dependencies import Need
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

COMPOSE = "com.docker.compose."
PROJECT_LABEL = COMPOSE + "project"
SERVICE_LABEL = COMPOSE + "service"
NETWORK_LABEL = COMPOSE + "network"
NUMBER_LABEL = COMPOSE + "container-number"
CONFIG_HASH_LABEL = COMPOSE + "config-hash"
CONFIG_FILES_LABEL = COMPOSE + "project.config_files"
WORKING_DIR_LABEL = COMPOSE + "project.working_dir"
DEPENDS_ON_LABEL = COMPOSE + "depends_on"
HOOK_LABEL = COMPOSE + "hook"
ONE_OFF_LABEL = COMPOSE + "oneoff"
ROLE_LABELS = (CONFIG_HASH_LABEL, ONE_OFF_LABEL, HOOK_LABEL)
"""Without one of these, a container belongs to no project, whatever its other labels say."""
IMAGE_LABEL = COMPOSE + "image"
LONE_PREFIX = "container:"
DEPENDS_ON_MAX = 256
RECREATE = "`docker compose up -d --force-recreate`"
"""The command to advise. A plain `up` may replace nothing, and after `down` or `rm` anonymous volumes start empty."""
_NEEDS = {"service_healthy": Need.HEALTHY, "service_completed_successfully": Need.COMPLETED}
_PROJECT_NAME = regexp.compile(r"[a-zA-Z0-9][\w.-]*")
_PROJECT_LENGTH_MAX = 255


def is_one_off(labels: Mapping[str, str] | None) -> bool:
    """Return whether Compose created a container to run a single command, either for `compose run` or for a hook."""
    return labels is not None and (labels.get(ONE_OFF_LABEL) == "True" or is_hook(labels))


def is_hook(labels: Mapping[str, str] | None) -> bool:
    """Return whether Compose has created the container for a `pre_start` hook."""
    return labels is not None and HOOK_LABEL in labels


def project_of(labels: Mapping[str, str] | None) -> str:
    """Return the name of the Compose project if the labels are those of a service's container, and otherwise "".

    Containers of `compose run` and of hooks do not count as containers of a service.
    """
    labels = labels or {}
    project = labels.get(PROJECT_LABEL, "")
    # Compose also labels the images that it builds, but not with a hash.
    is_service = CONFIG_HASH_LABEL in labels and not is_one_off(labels)
    return project if is_service and is_project_name(project) else ""


def is_project_name(text: str) -> bool:
    return len(text) <= _PROJECT_LENGTH_MAX and _has_form_of_name(text)


@lru_cache(maxsize=256)
def _has_form_of_name(text: str) -> bool:
    """Check a name once, because each request for one container looks at all others of its project."""
    return _PROJECT_NAME.fullmatch(text) is not None


def check_project_name(name: str) -> None:
    """Raise Rejected(INVALID) unless the text is a valid name for a Compose project."""
    if not is_project_name(name):
        raise Rejected(Reason.INVALID, f'invalid name of a project: "{name[:_PROJECT_LENGTH_MAX]}"')


def scope_of(name: str, labels: Mapping[str, str] | None) -> str:
    """Return `project/PROJECT` for a container of a Compose service, and `container/NAME` for any other.

    For example, all service containers of the project `shop` give `project/shop`.
    """
    project = project_of(labels)
    return f"project/{project}" if project else f"container/{name}"


def lone_project(container_name: str) -> str:
    """Return the name under which a container outside any project is upgraded. No Compose project has a colon."""
    return LONE_PREFIX + container_name


def project_scope(project: str) -> str:
    """Return the `scope_of` the containers of a Compose project, or of a `lone_project`."""
    return f"container/{project.removeprefix(LONE_PREFIX)}" if project.startswith(LONE_PREFIX) else f"project/{project}"


def owning_project(labels: Mapping[str, str] | None) -> str:
    """Return the name of the Compose project to which a container belongs, or "".

    Unlike `project_of`, this also gives the project for containers of `compose run` and of hooks.
    """
    return labels.get(PROJECT_LABEL, "") if labels and is_one_off(labels) else project_of(labels)


def service_name(labels: Mapping[str, str] | None) -> str:
    """Return the name that a container's service has in the Compose file, or ""."""
    return (labels or {}).get(SERVICE_LABEL, "")[:255]


def service_of(labels: Mapping[str, str] | None) -> str:
    """Return `project/service` for a service's container, or "" for any other container."""
    project = project_of(labels)
    return f"{project}/{service_name(labels)}" if project else ""


def replica_of(labels: Mapping[str, str] | None) -> str:
    """Return `project/service/number` for a service's container, or "" for any other container."""
    service = service_of(labels)
    return f"{service}/{labels.get(NUMBER_LABEL, '')[:20]}" if labels and service else ""


def depends_on(labels: Mapping[str, str] | None) -> dict[str, Need]:
    """Return the Compose services on which a container depends, each with the state that it has to reach.

    This reads the label in which Compose records `depends_on`. For example, `service_healthy` gives `Need.HEALTHY`.
    """
    return {service: _NEEDS.get(rest.partition(":")[0], Need.STARTED) for service, _, rest in _dependencies(labels)}


def _dependencies(labels: Mapping[str, str] | None) -> list[tuple[str, str, str]]:
    """Return the first DEPENDS_ON_MAX entries `service:condition:restart`, each partitioned at its first colon."""
    listed = (labels or {}).get(DEPENDS_ON_LABEL, "").split(",", DEPENDS_ON_MAX)[:DEPENDS_ON_MAX]
    return [entry.partition(":") for entry in listed if entry]
