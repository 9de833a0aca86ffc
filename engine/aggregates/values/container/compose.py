"""Reads the labels that Compose puts on its containers. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from engine.aggregates.values.container.dependencies import Need
from engine.gocompat import regexp

COMPOSE = "com.docker.compose."
PROJECT_LABEL = COMPOSE + "project"
SERVICE_LABEL = COMPOSE + "service"
CONFIG_HASH_LABEL = COMPOSE + "config-hash"
REPLACE_LABEL = COMPOSE + "replace"
"""Is on a container that Compose has created in place of another."""
DEPENDS_ON_MAX = 256
_NEEDS = {"service_healthy": Need.HEALTHY, "service_completed_successfully": Need.COMPLETED}
_PROJECT_NAME = regexp.compile(r"[a-zA-Z0-9][\w.-]{0,254}")


def is_one_off(labels: Mapping[str, str] | None) -> bool:
    """Return whether `compose run` has created the container."""
    return (labels or {}).get(COMPOSE + "oneoff") == "True"


def project_of(labels: Mapping[str, str] | None) -> str:
    """Return the project of a service's container, or "" for any other container."""
    labels = labels or {}
    project = labels.get(PROJECT_LABEL, "")
    # Compose also labels the images that it builds, but not with a hash.
    is_service = CONFIG_HASH_LABEL in labels and not is_one_off(labels)
    return project if is_service and _PROJECT_NAME.fullmatch(project) else ""


def depends_on(labels: Mapping[str, str] | None) -> dict[str, Need]:
    """Return the services that a container of Compose waits for, and what it needs from each.

    The label lists them as `service:condition:restart`. Only the first DEPENDS_ON_MAX are read.
    """
    listed = (labels or {}).get(COMPOSE + "depends_on", "").split(",", DEPENDS_ON_MAX)[:DEPENDS_ON_MAX]
    entries = (entry.partition(":") for entry in listed if entry)
    return {service: _NEEDS.get(rest.partition(":")[0], Need.STARTED) for service, _, rest in entries}
